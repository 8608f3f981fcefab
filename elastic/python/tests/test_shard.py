"""`elastic.fit` with `shard=True`."""

import copy
import json
import math
import re
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import habits
import irregular
import pytest
import torch
from harness import ELASTIC, PROGRAMS, PYTHON, ROOT, SCRIPTS, Process, chaos, run, weights
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

SHARDED, FAULTY = SCRIPTS / "sharded.py", SCRIPTS / "faulty.py"


def layers() -> nn.Sequential:
    return nn.Sequential(nn.Linear(4, 4), nn.ReLU(inplace=True), nn.Linear(4, 4), nn.Linear(4, 1))


def fit(**changes: Any) -> list[Any]:
    import elastic

    steps: list[Any] = []
    model = changes.setdefault("model", layers())
    defaults: dict[str, Any] = {
        "optimizer": torch.optim.Adam(model.parameters(), 0.01, weight_decay=0.1),
        "data": torch.linspace(-1, 1, 96).view(8, 3, 4),
        "loss": lambda model, batch: model(batch).float().square().mean(),
        "steps": 4,
        "global_batch_size": 6,
        "local_batch_size": 2,
        "on_step": steps.append,
        "shard": True,
    }
    elastic.fit(**defaults | changes)
    return steps


def test_losses_and_weights_follow_a_plain_loop() -> None:
    torch.manual_seed(0)
    model, data = irregular.Model(), torch.randint(40, (120, 6))
    plain, both = copy.deepcopy(model), irregular.optimizers(model)
    steps = fit(
        model=model,
        optimizer=both,
        scheduler=torch.optim.lr_scheduler.StepLR(both[0], 7, 0.5),
        data=data,
        loss=irregular.loss,
        steps=20,
        max_norm=0.3,
        shuffle=False,
    )
    both = irregular.optimizers(plain)
    scheduler, level = torch.optim.lr_scheduler.StepLR(both[0], 7, 0.5), plain.get_buffer("level")
    for step, batches in zip(steps, data.view(20, 3, 2, 6), strict=True):
        before, losses, levels = level.clone(), [], []
        for batch in batches:
            level.copy_(before)
            losses.append(irregular.loss(plain, batch)[0])
            levels.append(level.clone())
        level.copy_(torch.stack(levels).mean())
        expected = torch.stack(losses).mean()
        torch.autograd.backward(expected)
        norm = nn.utils.clip_grad_norm_(plain.parameters(), 0.3).item()
        assert (step.loss, step.grad_norm) == pytest.approx((expected.item(), norm), abs=1e-5)
        for optimizer in both:
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=1e-4)
    assert model.head.weight is model.embedding.weight


def test_bfloat16_computes_close_to_float32_and_returns_the_models_own_dtype() -> None:
    model = layers()
    exact, seen = fit(model=copy.deepcopy(model), shard=False), set()
    model[2].register_forward_hook(lambda layer, _, output: seen.add(output.dtype))
    rounded = fit(model=model, dtype=torch.bfloat16)
    assert [step.loss for step in rounded] == pytest.approx([step.loss for step in exact], abs=0.02)
    assert seen == {torch.bfloat16} and {p.dtype for p in model.parameters()} == {torch.float32}


class Penalized(nn.Linear):
    def forward(self, hidden: Tensor) -> Tensor:
        output = super().forward(hidden)
        self.penalty = (hidden @ self.weight).square().mean()
        return output


def test_an_auxiliary_loss_finds_the_weights_of_its_unit() -> None:
    def loss(model: Any, batch: Tensor) -> Any:
        model(batch)
        return sum(layer.penalty for layer in model)

    # Wide enough for a mapping of its own, which reads as zeros once it is freed.
    model = nn.Sequential(*(Penalized(400, 400) for _ in range(4)))
    job = {"data": torch.randn(8, 400), "loss": loss, "steps": 2}
    expected = [step.grad_norm for step in fit(model=copy.deepcopy(model), shard=False, **job)]
    assert [step.grad_norm for step in fit(model=model, **job)] == pytest.approx(expected, rel=1e-4)


def reset(model: nn.Module) -> None:
    for module in model.modules():
        getattr(module, "reset_parameters", lambda: None)()


def on_meta() -> nn.Sequential:
    with torch.device("meta"):
        return layers().append(nn.BatchNorm1d(3))


def test_a_meta_model_gets_its_weights_from_init_or_from_files() -> None:
    from safetensors.torch import save_file

    first, second = on_meta(), on_meta()
    assert fit(model=first, init=reset) == fit(model=second, init=reset)
    assert not torch.equal(first[0].state_dict()["bias"], first[2].state_dict()["bias"])
    Path("base").mkdir()
    save_file(first.state_dict(), "base/model.safetensors")
    assert fit(model=on_meta(), weights="base") == fit(model=first)


def test_a_callback_cannot_read_absent_weights() -> None:
    for use in (nn.Module.state_dict, lambda model: model[0].weight.norm(), lambda model: model(0)):
        model = layers()
        with pytest.raises(RuntimeError, match="weights exist only while"):
            fit(model=model, after_update=lambda _, use=use, model=model: use(model))


def test_every_way_of_copying_sharded_weights_gives_their_values(capsys: Any) -> None:
    import elastic

    model, data = layers(), torch.linspace(-1, 1, 16).view(4, 4)
    twins = {way: layers() for way in habits.COPIES}
    job = model, torch.optim.Adam(model.parameters()), data, lambda model, x: model(x).mean()
    double = torch.compile(lambda x: torch.tensor(2.0) * x, backend="eager", fullgraph=True)
    sizes: Any = {"steps": 2, "global_batch_size": 2, "local_batch_size": 2}
    for step in elastic.steps(*job, shard=True, **sizes):
        found = {way: habits.copied(way, model, twin) for way, twin in twins.items()}
        assert torch.equal(double(data), 2 * data)
        if step.step == 1:
            kept = model.state_dict()
        found["kept"] = [value for one in kept.values() for value in one.flatten().tolist()]
        # A rank holds the values of one unit, however many views the script has.
        views = [parameter.data for parameter in model.parameters()]
        with torch._C.DisableTorchFunctionSubclass():
            assert [view.stride(0) > 0 for view in views[:4]] == [False] * 4
    expected = nn.utils.parameters_to_vector(model.parameters()).tolist()
    assert [way for way, values in found.items() if values != expected] == []
    assert capsys.readouterr().err.count("does not follow the weight") == 1


def test_a_list_of_numbers_is_not_searched_for_weights() -> None:
    from elastic._base import tensors
    from elastic._base.patching import patched

    search = Mock(wraps=tensors.tensors_in)
    with patched(tensors, tensors_in=search):
        assert list(search([list(range(1000)), [1.0, one := torch.ones(())]])) == [one]
    assert search.call_count == 5


def penalty(model: nn.Module, batch: Tensor) -> Tensor:
    return torch.autograd.grad(model(batch.requires_grad_()).sum(), batch)[0].sum()


def with_optimizer(kind: Any, **options: Any) -> dict[str, Any]:
    model = layers()
    return {"model": model, "optimizer": kind(model.parameters(), **options)}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (lambda: {"shard": False, "dtype": torch.bfloat16}, "dtype needs shard=True"),
        (lambda: {"dtype": torch.float16}, "dtype must be"),
        (lambda: {"model": layers().half()}, "choose one with dtype="),
        (lambda: with_optimizer(torch.optim.Adafactor), "not Adafactor"),
        (lambda: with_optimizer(torch.optim.Adam, amsgrad=True), "amsgrad"),
        (lambda: {"units": [nn.Linear(1, 1)]}, "submodules of the model"),
        (lambda: {"model": on_meta()}, "pass init= or weights="),
        (lambda: {"model": on_meta(), "init": lambda model: None}, "init leaves"),
        (lambda: {"init": reset}, "init is for a model on the meta device"),
        (lambda: {"weights": "nowhere"}, "not a folder with safetensors"),
        (
            lambda: {"model": torch.compile(layers(), backend="eager")},
            "cannot compile across units",
        ),
        (lambda: {"loss": lambda model, _: model[0].weight.sum()}, "outside its unit|is NaN"),
        (lambda: {"loss": penalty}, "cannot call backward"),
    ],
)
def test_what_cannot_work_is_named(changes: Any, message: str) -> None:
    with pytest.raises((TypeError, ValueError, RuntimeError), match=message):
        fit(**changes())


def test_a_resize_a_kill_and_a_join_read_no_checkpoint_and_keep_the_bits() -> None:
    """`auto` starts fully sharded, and moves to replicas once it knows the memory."""
    events = resize_and_kill("--parallelism.sharding=auto")
    degrees = re.findall(r"dp_replicate (\d) . dp_shard (\d)", events)
    assert degrees[0][0] == "1" and ("2", "1") in degrees, degrees


def test_campaign_a_fully_sharded_job_keeps_the_bits_through_the_same_faults() -> None:
    resize_and_kill()


def resize_and_kill(*keys: str) -> str:
    result, _ = chaos(SHARDED, "--training.steps=99999", *keys)
    assert {check["result"] for check in result["checks"]} == {"pass"}
    assert result["recoveries"].keys() == {"live"}

    from torch.distributed.checkpoint.state_dict_loader import load

    expected = torch.load("model.pt")
    assert torch.equal(expected.pop("head.weight"), expected["embedding.weight"])
    loaded = {name: torch.zeros_like(tensor) for name, tensor in expected.items()}
    checkpoint = Path(result["folder"], f"run/checkpoint/step-{result['steps']}")
    load(loaded, checkpoint_id=checkpoint, no_dist=True)
    torch.testing.assert_close(loaded, dict(expected), rtol=0, atol=0)
    return Path(result["folder"], "run/nodes/n1/events.jsonl").read_text()


def test_campaign_replicas_of_shards_keep_the_bits_and_share_the_checkpoint() -> None:
    job = [SHARDED, "--training.global_batch_size=22", "--elastic.sdc_check_interval=2"]
    alone = run(1, *job, "--training.steps=8").finish()
    Path("outputs").rename("alone")
    job += ["--nproc-per-node=2", "--min-nodes=2", "--parallelism.sharding=hsdp"]
    _, resumed = (run(2, *job, f"--training.steps={steps}").finish() for steps in (4, 8))
    events = Path("outputs/nodes/n1/events.jsonl").read_text()
    assert "dp_replicate 2 \N{MULTIPLICATION SIGN} dp_shard 2" in events
    assert weights(resumed) == weights(alone)


def test_campaign_a_reduce_scatter_of_several_hops_keeps_the_bits() -> None:
    """The ranks of a node add their gradients first."""
    job = [SHARDED, "--training.steps=4", "--training.global_batch_size=22"]
    alone = run(1, *job).finish()
    Path("outputs").rename("alone")
    wide = run(2, *job, "--nproc-per-node=3", "--min-nodes=2").finish()
    assert "mesh dp6" in wide and weights(wide) == weights(alone), wide


@pytest.mark.parametrize("mode", ["replicated", "sharded"])
def test_campaign_a_relayed_vote_keeps_the_bits(mode: str) -> None:
    job = [SCRIPTS / "wide_batch.py", "--", mode]
    alone = run(1, *job).finish()
    Path("outputs").rename("alone")
    wide = run(2, "--min-nodes=2", *job).finish()
    assert "mesh dp2" in wide and weights(wide) == weights(alone), wide


def test_campaign_a_transformers_model_starts_from_the_meta_device() -> None:
    import transformers

    sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2}
    config = transformers.AutoConfig.for_model(
        "llama", tie_word_embeddings=True, **sizes, num_attention_heads=4
    )
    auto: Any = transformers.AutoModelForCausalLM
    with torch.device("meta"):
        first, second = auto.from_config(config), auto.from_config(config)
    job: dict[str, Any] = {"data": torch.randint(64, (8, 9))}
    job["loss"] = lambda model, ids: model(ids, labels=ids).loss
    start = {"init": lambda model: model.apply(model._init_weights)}
    assert fit(model=first, **start, **job)[0].loss == pytest.approx(math.log(64), abs=0.1)
    first.save_pretrained("base")
    loaded = fit(model=second, weights="base", **start, **job)
    assert loaded == fit(model=auto.from_pretrained("base"), **job)


def test_campaign_plan_counts_a_ranks_bytes() -> None:
    output = Process(ELASTIC, "plan", "--json", "--nodes=4", "--gpus-per-node=1", SHARDED).finish()
    plan, model = json.loads(output[output.index("{") :]), irregular.Model()
    sizes = (12 * p.numel() if p.requires_grad else p.nbytes for p in model.parameters())
    assert (plan["units"], plan["checkpoint_bytes"]) == (7, sum(sizes))
    assert plan["peer_copy_bytes_per_rank"] == pytest.approx(
        2 * (plan["checkpoint_bytes"] + 4 * plan["trained_parameters"]) / 4, abs=2
    )


@pytest.mark.usefixtures("cold")
def test_campaign_no_rank_holds_the_whole_model_from_loading_to_saving() -> None:
    from safetensors.torch import load_file, save_file

    Path("base").mkdir()
    base = {f"{at}.weight": torch.randn(1024, 1024) / 1000 for at in range(64)}
    save_file(base, "base/model.safetensors")
    flags = ["--min-nodes=4", "--elastic.peer_copies=off", "--checkpoint.enable=false"]
    flags.append("--parallelism.fsdp_reshard_after_forward=always")
    run(4, *flags, SCRIPTS / "large.py").finish()
    grown = sorted(int(path.read_text().split()[-1]) for path in Path().glob("grown-*"))[-4:]
    assert 64 << 20 <= grown[0] and grown[-1] < 128 << 20, grown
    saved = load_file("out.safetensors")
    assert all(torch.equal(saved[name], values) for name, values in base.items())


@pytest.mark.parametrize("family", ["gemma2", "mixtral", "phi"])
def test_campaign_model_families_follow_a_plain_loop_through_a_kill_and_a_join(family: str) -> None:
    from safetensors.torch import load_file
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 3}
    sizes |= {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8}
    create: Any = AutoModelForCausalLM.from_config
    # With about one seed in a hundred, even two plain loops differ by more than the tolerance.
    torch.manual_seed(0)
    create(AutoConfig.for_model(family, **sizes)).save_pretrained("base")
    script = [SCRIPTS / "family.py", "--", "fit", Path("base").absolute()]
    result, output = chaos("--duration=1h", *script, scenario="kill_and_join")
    assert {check["result"] for check in result["checks"]} == {"pass"}
    assert result["recoveries"].keys() == {"live"}
    plain = Process(PYTHON, script[0], "plain", "base").finish()
    ours, theirs = (dict(re.findall(r"@ (\d+) (\S+)", text)) for text in (output, plain))
    assert len(ours) >= 19
    for step, loss in ours.items():
        assert float(loss) == pytest.approx(float(theirs[step]), abs=1e-5)
    saved = [load_file(f"out-{name}/model.safetensors") for name in ("fit", "plain")]
    torch.testing.assert_close(*saved, rtol=0, atol=2e-3)


@pytest.mark.parametrize("mode", ["shard", "replicate"])
def test_campaign_a_node_that_computes_other_bits_is_removed(mode: str) -> None:
    flags = ["--min-nodes=2", "--elastic.sdc_check_interval=4", "--checkpoint.interval=4"]
    output = run(3, *flags, FAULTY, "--", mode, "wrong").finish()
    assert "silent data corruption" in output
    [faulty] = re.findall(r"--node-id.(n\d)", Path(f"faulty-{mode}/agent").read_text())
    events = list(map(json.loads, Process(ELASTIC, "events", "--json").finish().splitlines()))
    assert [event["node"] for event in events if event["kind"] == "node_refused"] == [faulty]
    meshes = [event["mesh"] for event in events if event["kind"] == "planned"]
    assert set(meshes[-1]) == {"n1", "n2", "n3"} - {faulty}, output
    assert weights(output) == weights(Process(PYTHON, FAULTY, mode, "wrong").finish())


@pytest.mark.parametrize("mode", ["shard", "replicate"])
def test_campaign_a_slow_rank_gets_fewer_micro_batches(mode: str) -> None:
    output = run(3, "--min-nodes=3", FAULTY, "--", mode, "slow").finish()
    assert Path(f"relieved-{mode}").exists()
    assert weights(output) == weights(Process(PYTHON, FAULTY, mode, "slow").finish())


def test_a_mesh_failure_in_a_checkpointed_layer_leaves_nothing_of_the_pass() -> None:
    """With its hooks, the next pass would save tensors in the region that has ended."""
    keys = "sharding=FULL_SHARD", "fsdp_max_micro_batches=1", "fsdp_reshard_after_forward=always"
    flags = ["--min-nodes=2", *(f"--parallelism.{key}" for key in keys)]
    output = run(2, *flags, SCRIPTS / "interrupted.py").finish()
    assert Path("unwound").exists() and "CheckpointError" not in output, output
    assert not list(Path().glob("stale-*"))


@pytest.mark.parametrize("shard", [False, True])
def test_an_exception_in_a_checkpointed_layer_leaves_no_hooks(shard: bool) -> None:
    def loss(model: nn.Module, batch: Tensor) -> Any:
        return checkpoint(lambda rows: model(rows).view(5), batch, use_reentrant=False)

    with pytest.raises(RuntimeError, match="shape") as raised:
        fit(loss=loss, shard=shard)
    assert raised.tb and not torch._C._autograd._top_saved_tensors_default_hooks(False)


def test_campaign_an_exception_on_one_node_costs_no_step() -> None:
    output = run(3, "--min-nodes=3", FAULTY, "--", "shard", "raises").finish()
    quiet = Process(PYTHON, FAULTY, "shard", "raises").finish()
    assert "bad machine" in output and "bad disk" in output and weights(output) == weights(quiet)
    assert set(re.findall(r"(?m)^sum .*", output)) == set(re.findall(r"(?m)^sum .*", quiet))


@pytest.mark.parametrize("shards", [2, 1])
def test_campaign_sharding_on_the_null_cuda_runtime(shards: int) -> None:
    null = [ROOT / "chaos-tests/gpu/null/run.sh", ELASTIC, "run", "--dump-folder=outputs"]
    env = {"CUDA_VISIBLE_DEVICES": "0,1", "CARGO_TARGET_DIR": str(PROGRAMS.parent)}
    # The second run resumes, which loads a checkpoint into device memory.
    for steps in (3, 6):
        job = ["--standalone=2", "--min-nodes=2", f"--training.steps={steps}"]
        job.append(f"--parallelism.data_parallel_shard_degree={shards}")
        command = [*null, *job, SCRIPTS / "on_gpu.py", "--", "shard"]
        output = Process(*command, **env, ELASTIC_TEST_PYTHON=PYTHON).finish()
        assert f"finished: step {steps}" in output and "no failures" in output


def test_campaign_a_unit_on_another_cuda_stream_is_refused() -> None:
    null = [ROOT / "chaos-tests/gpu/null/run.sh", PYTHON, SCRIPTS / "on_gpu.py"]
    env = {"CUDA_VISIBLE_DEVICES": "0", "CARGO_TARGET_DIR": str(PROGRAMS.parent)}
    job = Process(*null, "shard", "side-stream", **env, ELASTIC_TEST_PYTHON=PYTHON)
    assert "call each unit and compute its outputs on the default CUDA stream" in job.finish(1)
