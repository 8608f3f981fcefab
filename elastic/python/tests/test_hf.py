"""`elastic.hf` under agents."""

import filecmp
import json
import os
import re
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest
from differential import assert_same, files
from harness import PYTHON, ROOT, SCRIPTS, Process, failures, free_port, run, weights

TRAINER = SCRIPTS / "trainer.py"


def job(nodes: int, *faults: str, head: str = "tied", flags: str = "", **changes: Any) -> Process:
    # A restart may change these as flags of their own.
    free = [
        f"--{it}={json.dumps(changes.pop(it))}" for it in ("max_steps", "resume") if it in changes
    ]
    script = [TRAINER, "--", head, json.dumps(changes), *faults, *free]
    return run(nodes, f"--min-nodes={nodes}", *flags.split(), *script)


def alone(head: str = "tied", **changes: Any) -> tuple[str, dict[str, Any]]:
    output = Process(PYTHON, TRAINER, head, json.dumps(changes)).finish()
    Path("out").rename("quiet")
    return weights(output), files("quiet")


def survives(*faults: str, flags: str = "", **changes: Any) -> str:
    digest, expected = alone(**changes)
    output = job(2, *faults, flags=flags, **changes).finish()
    assert all(Path(fault).exists() for fault in faults) and weights(output) == digest
    assert_same(files("out"), expected, tolerance=0)
    return output


def test_a_kill_in_a_save_changes_no_file_and_another_experiment_is_refused() -> None:
    import transformers

    output = survives("save-3", load_best_model_at_end=True)
    assert "output_dir has a Hugging Face model: out\n" in output and "dcp-to-torch" not in output
    assert re.search(" live +0 ", failures())
    transformers.AutoModelForCausalLM.from_pretrained("out/checkpoint-3")
    assert "output_dir=other" in job(1, output_dir="other").finish(2)


@pytest.mark.parametrize("head", ["seq2seq", "lora", "tagger"])
def test_campaign_kills_in_a_step_and_an_evaluation(head: str) -> None:
    survives("forward-2", "predict-3", "save-8", head=head, dataloader_num_workers=1)


def test_campaign_a_job_of_the_first_release_loads_its_best_step() -> None:
    shutil.unpack_archive(ROOT / "chaos-tests/released/2e5bf5e/hf.tar.gz")
    script, best = Path("hf_trainer.py"), "load_best_model_at_end=True, greater_is_better=True"
    check = "assert abs(trainer.evaluate()['eval_loss'] - trainer.state.best_metric) < 1e-7\n"
    check += "assert trainer.state.best_global_step == 5\n"
    script.write_text(script.read_text().replace("use_cpu", f"{best}, use_cpu") + check)
    run(1, script).finish()


def test_a_stored_job_resumes_with_its_logs_and_its_data_order() -> None:
    """The fixture was stopped between two log entries. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/hf-loop.tar.gz")
    assert "Resumed from step 7." in run(1, "hf_trainer.py").finish()
    assert_same(*(json.loads(Path(f"{name}.json").read_text()) for name in ("history", "stock")))


def test_a_stored_job_resumes_with_its_callback_s_attributes() -> None:
    """The fixture was stopped after step 5. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/hf-attributes.tar.gz")
    output = run(1, "train.py").finish()
    assert "Resumed from step 5." in output and f"seen {[*range(1, 9)]}" in output


def test_campaign_streams() -> None:
    assert "Exception" not in survives("predict-3", streams=True)


def test_campaign_a_stop_at_a_saved_step_does_not_stop_the_resumed_job() -> None:
    for last in (3, 8):
        assert f"ended at {last}" in job(1, "stop-3", resume=True).finish()


def test_campaign_a_rollback_in_an_evaluation() -> None:
    output = survives("predict-4", flags="--elastic.peer_copies=off", eval_steps=2)
    assert re.search(" checkpoint +1 ", failures()), output


def test_campaign_qlora_with_an_8_bit_optimizer() -> None:
    import peft
    import transformers

    api: Any = transformers
    sizes = {"vocab_size": 16, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2}
    base = api.LlamaForCausalLM(api.LlamaConfig(**sizes, num_attention_heads=2))
    base.save_pretrained("base")
    output = survives("forward-2", "predict-6", head="qlora", optim="paged_adamw_8bit")
    assert "not sharding" in output
    peft.PeftModel.from_pretrained(base, "out/checkpoint-3")


def test_campaign_a_job_is_its_experiment() -> None:
    job(1, max_steps=2).finish()
    others: list[Any] = [{"scale": 1.01}, {"lr_scheduler_type": "cosine"}, {"output_dir": "other"}]
    others.append({"resume": "out/checkpoint-9"})
    for other in others:
        assert "--fresh" in job(1, **{"max_steps": 2} | other).finish(2)
    assert "ended at 3" in job(1, max_steps=3, resume="out/checkpoint-2").finish()
    assert "ended at 4" in job(1, max_steps=4).finish()


def test_campaign_a_job_starts_from_a_folder_and_continues_after_a_stop() -> None:
    # The callback's changes to a Llama would not be in the folder.
    digest, _ = alone("classifier")
    shutil.copytree("quiet/checkpoint-3", "out/checkpoint-3")
    settings: Any = {"head": "classifier", "resume": True, "save_total_limit": 1}
    assert "ended at 7" in job(2, "stop-7", **settings).finish()
    output = job(1, flags="--job.reconfigure", **settings).finish()
    assert "ended at 8" in output and weights(output) == digest


@pytest.mark.parametrize("head", ["experts", "classifier"])
def test_campaign_devices_give_the_weights_of_ddp(head: str) -> None:
    settings: Any = {"dataloader_drop_last": True, "optim": "sgd", "max_grad_norm": 0}
    _, expected = alone(head, devices=2, **settings)
    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}"]
    script = [TRAINER, head, json.dumps(settings)]
    Process(PYTHON, *torchrun, *script, GLOO_SOCKET_IFNAME="lo").finish()
    assert_same(expected["model.safetensors"], files("out")["model.safetensors"])


def losses(folder: str) -> list[float]:
    return [json.loads(Path(folder, f"loss-{step}").read_text()) for step in range(1, 7)]


@pytest.mark.parametrize(
    "model", ["gemma", "mixtral", "phi", "HuggingFaceTB/SmolLM2-135M-Instruct"]
)
def test_campaign_sft_through_a_kill_and_a_join(model: str) -> None:
    if "/" in model:
        files = ["*.json", "*.txt", "model.safetensors"]
        call = f"snapshot_download({model!r}, allow_patterns={files})"
        download = f"from huggingface_hub import snapshot_download; {call}"
        Process(PYTHON, "-c", download, HF_HUB_OFFLINE="0").finish()
    script = SCRIPTS / "fine_tune.py"
    for folder in ("stock", "quiet", "stormy"):
        Path(folder).mkdir()
    Process(PYTHON, script, model, "stock", "stock").finish()
    quiet = Process(PYTHON, script, model, "elastic", "quiet").finish()

    Path("stormy/hold").touch()
    flags = ["--min-nodes=3", "--checkpoint.enable=false"]
    job = run(4, *flags, script, "--", model, "elastic", "stormy")

    def meshes() -> list[int]:
        logs = [path.read_text() for path in Path("outputs/nodes").glob("*/events.jsonl")]
        found = re.findall(r'"planned".*?"generation":(\d+).*?"mesh":\[(.+?)\]', "".join(logs))
        sizes = {int(generation): nodes.count('"') // 2 for generation, nodes in found}
        return [sizes[generation] for generation in sorted(sizes) if sizes[generation]]

    for step in (1, 3, 4):
        reached = Path(f"stormy/reached-{step}")
        job.until(reached.exists)
        if step == 3:
            agents = {int(path.suffix[1:]) for path in Path("stormy").glob("agent.*")}
            os.kill(max(agents - {int(reached.read_text())}), signal.SIGKILL)
            job.until(lambda: meshes()[-1] == 3)
        else:
            job.until(lambda: meshes()[-1] == 4)
        reached.unlink()
    output = job.finish()
    assert meshes()[-3:] == [4, 3, 4] and re.search(r"4 > 3 +3 live +0 ", failures()), output
    assert weights(output) == weights(quiet) and losses("stormy") == losses("quiet")
    assert losses("quiet") == pytest.approx(losses("stock"), abs=1e-5)
    saved = [Path(folder, "model/model.safetensors") for folder in ("quiet", "stormy")]
    assert filecmp.cmp(saved[0], saved[1], shallow=False)
    print(
        "largest gap",
        max(abs(a - b) for a, b in zip(losses("quiet"), losses("stock"), strict=True)),
    )
    for folder in ("stock", "quiet", "stormy"):
        shutil.rmtree(f"{folder}/model")
