"""Runs the commands of the README and the guides, with tiny models and few steps.

manual.py explains how a page's blocks are read. test_fleet.py and test_pretraining.py have the
guides' fleets.
"""

import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
from commands import AUTO, hub_double, result, slow_steps, write_model
from harness import ELASTIC, PROGRAMS, PYTHON, ROOT, Process, free_port, weights
from manual import Page, missing_lines, read_blocks
from test_journey import write_sizes
from test_spot_page import alerts  # noqa: F401

# The hub's test double serves tiny models under these names.
SMALL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LARGE_MODEL = "Qwen/Qwen3-8B"
# So that each mesh of a short job prints a line.
EVERY_STEP = "--metrics.log_freq 1"
# So that the starter fine-tune outlasts the restart of a node.
MORE_STEPS = {"device cpu": "device cpu --training.epochs 4 --training.global_batch_size 6"}


@pytest.fixture(autouse=True)
def terminal(sandbox: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("PATH", str(PROGRAMS), prepend=os.pathsep)
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").absolute()))
    monkeypatch.setenv("HF_HUB_CACHE", str(Path("cache/hub").absolute()))
    monkeypatch.setenv("ELASTIC_FAULT_BREAKPOINTS", os.getcwd())
    for name in ("HF_HUB_OFFLINE", "HF_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    with hub_double(Path("hub").absolute()) as address:
        monkeypatch.setenv("HF_ENDPOINT", address)
        yield


def await_output(job: Process, pattern: str) -> None:
    job.until(lambda: re.search(pattern, job.output(), re.DOTALL))


def status(page: Page, dump_folder: str) -> Any:
    command = [ELASTIC, "status", "--json", f"--dump-folder={page.folder / dump_folder}"]
    return json.loads(subprocess.check_output(command))


def kill_a_node(page: Page, job: Process, dump_folder: str) -> None:
    """Kills one of three nodes, with the page's commands if it has them, and awaits its return."""
    await_output(job, r"step +\d+/[^\n]* mesh dp\S*3")
    pid = status(page, dump_folder)["nodes"][1]["pid"]
    if dump_folder != "outputs":
        nearby = page.shell("elastic status", page.folder).finish(4)
        assert f" {pid} " in nearby, nearby
    for block in page.blocks:
        if block.text.startswith("elastic status") and "kill -9" not in block.text:
            page.run(block.text)
            break
    if any("kill -9 PID" in block.text for block in page.blocks):
        page.substitute("PID", str(pid))
        page.run("kill -9")
    else:
        os.kill(pid, signal.SIGKILL)
    await_output(job, r"continues on 2 nodes.*continues on 3 nodes.*\nstep +\d+/")


def train_through_a_kill(page: Page, words: str, dump_folder: str = "outputs") -> str:
    page.substitute("--standalone 3", f"--standalone 3 {EVERY_STEP}")
    with slow_steps():
        job = page.start(words)
        kill_a_node(page, job, dump_folder)
    return job.finish()


def check_script_guide(page: Page) -> None:
    """A guide promises that its script survives a kill, with the weights of plain Python."""
    output = train_through_a_kill(page, "elastic run --standalone 3")
    assert weights(output) == weights(Process(PYTHON, "train.py").finish())


def check_readme() -> tuple[int, str]:
    """Returns the result of its job."""
    with Page("README.md", MORE_STEPS) as page:
        page.skip("make train", "make wheel")
        output = train_through_a_kill(page, "elastic init", "outputs/finetune")
        page.run("elastic ckpt to-hf")
        AUTO.from_pretrained(page.folder / "hf-model")
        page.substitute("s3://my-bucket/my-run", "bucket --print-config")
        assert re.search(r"\nmin_nodes = 4\b", page.run("--min-nodes 4"))
    return result(output)


def test_readme_and_quickstart() -> None:
    """Both pages have the same job, so one run without a kill is the reference of both."""
    write_model(f"hub/models/{SMALL_MODEL}")
    of_readme = check_readme()
    Path("demo").rename("readme")
    with Page("docs/quickstart.md", MORE_STEPS) as page:
        page.skip("make wheel")
        page.run("elastic init")
        starter = re.sub(" *#.*", "", (page.folder / "finetune.toml").read_text())
        assert set(page.take("[model]").splitlines()) <= set(starter.splitlines())
        output = train_through_a_kill(page, "--standalone 3", "outputs/finetune")
        events = page.shell("elastic events outputs/finetune", page.folder).finish()
        assert "lost node" in events
        assert result(page.run("--standalone 1")) == result(output) == of_readme
        page.run("elastic generate")


def test_campaign_finetune_guide() -> None:
    write_model(f"hub/models/{SMALL_MODEL}")
    Process(ELASTIC, "init", "examples", "--finetune").finish()
    Path("examples/data.jsonl").rename("chats.jsonl")
    with Page("docs/guides/finetune.md") as page:
        page.substitute("run finetune.toml", f"run finetune.toml --listen 127.0.0.1:{free_port()}")
        page.run("elastic init")
        page.run("elastic run")
    migrating = Page("docs/reference/migrating.md")
    assert "weights sha256" in migrating.run("--train.max_norm 1")

    chats = Path("chats.jsonl").read_text().splitlines(keepends=True)
    Path("split").mkdir()
    Path("split/train.jsonl").write_text("".join(chats[:70]))
    Path("split/val.jsonl").write_text("".join(chats[70:]))
    Process(ELASTIC, "init", "own", "--finetune", "--data=split").finish()
    assert "1 of 70" in Process(ELASTIC, "run", "own/finetune.toml", "--print-examples=1").finish()


def test_campaign_preferences_guide() -> None:
    write_model(f"hub/models/{SMALL_MODEL}")
    Process(ELASTIC, "init", "examples", "--finetune").finish()
    Path("examples/data.jsonl").rename("chats.jsonl")
    with Page("docs/guides/preferences-and-images.md") as page:
        page.skip("pip install")
        pair = json.loads(page.take("No idea"))
        pairs = [pair | {"prompt": f"{pair['prompt']} ({n})"} for n in range(40)]
        Path("pairs.jsonl").write_text("".join(json.dumps(it) + "\n" for it in pairs))
        # test_images.py has this form.
        assert json.loads(page.take("A cat"))["images"]
        page.run("--data chats.jsonl")
        assert "of 2 held-out pairs rightly" in page.run("--data pairs.jsonl")
        page.run("elastic ckpt to-hf")
        AUTO.from_pretrained("hf-model")


def test_campaign_result_guide() -> None:
    write_model(f"hub/models/{SMALL_MODEL}")
    Process(ELASTIC, "init", "--finetune").finish()
    Process(ELASTIC, "run", "finetune.toml", "--standalone=1", "--training.steps=2").finish()
    with Page("docs/guides/use-the-result.md") as page:
        # test_results.py runs llama.cpp. The page says that the others were not run.
        page.skip("llama-completion", "vllm serve", "hf upload")
        page.run("elastic ckpt to-hf")
        AUTO.from_pretrained("hf-model")


def test_campaign_the_costs_are_those_of_the_plan() -> None:
    """The model has its published sizes, so the pages' figures must be exact."""
    write_sizes(LARGE_MODEL)
    # Each byte is a token, and the template adds 17.
    turns = [{"user": f"{n:483}", "assistant": "x" * 500} for n in range(5000)]
    chats = [[{"role": role, "content": text} for role, text in it.items()] for it in turns]
    Path("chats.jsonl").write_text("".join(json.dumps({"messages": it}) + "\n" for it in chats))
    with Page("docs/running/costs.md") as page:
        outputs = [page.run("--nodes 1:4"), page.run("--nodes 2")]
        for shown, output in zip(page.outputs, outputs, strict=True):
            assert set(shown.splitlines()) <= set(output.splitlines()), output


@pytest.mark.usefixtures("alerts")
def test_campaign_pretrain_guide(monkeypatch: pytest.MonkeyPatch) -> None:
    """The 1B job has its full size, so the page's figures must be exact."""
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    write_model(f"hub/models/{LARGE_MODEL}-Base")
    write_model("hub/models/HuggingFaceTB/SmolLM2-135M")
    substitutions = {
        "2 job.toml": "2 job.toml --training.steps 30",
        "corpus/ ": "text.txt ",
        "s3://my-bucket/my-data": "data",
        # Enough for a whole validation.
        "fraction 0.001": "fraction 0.9",
    }
    with Page("docs/guides/pretrain.md", substitutions) as page:
        # test_pretraining.py runs these.
        page.skip("init fleet", "fleet/up.sh", "lm_eval", "init last", "down.sh", "--print-job")
        page.run("elastic init tiny")
        starter = (page.folder / "job.toml").read_text().splitlines()
        assert set(page.take("[model]").splitlines()) <= set(starter)
        page.run("elastic run")
        page.run("elastic generate")
        AUTO.from_pretrained(page.folder / "exported")
        page.run("elastic data prepare")

        Path("corpus").mkdir()
        for part, words in {"web": 450_000, "code": 50_000}.items():
            Path("corpus", part).write_text("word " * words)
        page.shell(page.take("for part in"), ".").finish()
        shutil.copy(ROOT / "examples/pretrain-1b-spot.toml", ".")
        plan = page.shell(page.take("elastic plan"), ".").finish()
        [shown] = page.outputs
        assert set(shown.splitlines()) <= set(plan.splitlines()), plan


def test_campaign_trainer_guide() -> None:
    # transformers takes a folder before a name on the hub.
    write_model(SMALL_MODEL)
    with Page("docs/guides/trainer.md", {"max_steps=40": "max_steps=100"}) as page:
        page.skip("pip install", "--nodes 2:8")
        page.save("train.py", "trainer.train()")
        page.patch("train.py", "+import elastic")
        check_script_guide(page)
        assert Path("out/adapter_config.json").exists()


def test_campaign_grpo_guide() -> None:
    write_model(SMALL_MODEL)
    example = (ROOT / "examples/python/grpo.py").read_text()
    with Page("docs/guides/grpo.md", {"examples/python/grpo.py": "train.py"}) as page:
        page.skip("pip install")
        added = [line[1:] for line in page.take("+import").splitlines() if line[0] == "+"]
        assert set(added) <= set(example.splitlines())
        # A random model never gives the sum.
        example = example.replace("for answer, value in", "+ len(answer) for answer, value in")
        longer = example.replace("max_steps=10", "max_steps=60").replace("g_steps=2", "g_steps=12")
        Path("train.py").write_text(longer)
        check_script_guide(page)


def test_campaign_accelerate_guide() -> None:
    with Page("docs/guides/accelerate.md", {"(40)": "(2)"}) as page:
        page.skip("pip install")
        page.save("train.py", "accelerator.prepare")
        page.patch("train.py", "+from elastic")
        check_script_guide(page)
        assert Path("out/model.safetensors").exists()


def test_campaign_own_loop_guide() -> None:
    substitutions = {"epochs=40": "epochs=2", "% 500": "% 50"}
    with Page("docs/guides/own-loop.md", substitutions) as page:
        page.save("train.py", "def loss")
        page.patch("train.py", "+import elastic")
        check_script_guide(page)
        assert Path("model.pt").exists()

        setup = Path("train.py").read_text().partition("elastic.fit(")[0]
        Path("steps.py").write_text(setup + page.take("elastic.steps"))
        Process(ELASTIC, "run", "--standalone=2", "--dump-folder=steps", "steps.py").finish()
        assert Path("step-100.pt").exists()


def test_campaign_torchrun_guide() -> None:
    substitutions = {
        "127.0.0.1:29400": f"127.0.0.1:{free_port()}",
        # The script waits for the kill, and no longer.
        "time.sleep(0.1)": "time.sleep(0 if os.path.exists('killed') else 0.1)",
    }
    with Page("docs/guides/torchrun.md", substitutions) as page:
        # test_torchrun.py runs the example of tensor parallelism.
        page.skip("--nproc-per-node gpu", "DistributedConfig")
        page.save("train.py", "init_process_group")
        nodes = [page.start("--rdzv-id demo") for _ in range(2)]
        nodes[0].until(lambda: any("world size 2" in node.output() for node in nodes))
        page.run("elastic status")
        os.kill(status(page, "outputs/torchrun/demo")["nodes"][1]["pid"], signal.SIGKILL)
        Path("killed").touch()
        for node in nodes:
            node.until(lambda node=node: node.child.poll() is not None)
        [survivor] = [node for node in nodes if node.child.returncode == 0]
        assert "saved step 600, world size 1" in survivor.output()
        assert "saved step 50, world size 1" not in survivor.output()


def test_campaign_operating_guide() -> None:
    def stop(job: Process, words: str) -> None:
        await_output(job, r"\nstep +\d+/")
        page.run(words)
        job.finish(130)

    substitutions = {"job.toml": f"job.toml {EVERY_STEP}"}
    with Page("docs/running/operating.md", substitutions) as page, slow_steps():
        job = page.start("--standalone 3")
        await_output(job, r"\nstep +\d+/")
        page.run("export ELASTIC_DUMP_FOLDER")
        kill_a_node(page, job, "outputs/llama")
        page.run("elastic events")
        page.run("elastic drain")
        stop(job, "elastic stop --wait")
        stop(page.start("--standalone 2"), "--hold")
        assert "on hold" in page.run("--job.reconfigure", 130)
        page.run("elastic resume")
        await_output(page.start("--job.reconfigure"), r"\nstep +\d+/")


def test_campaign_monitoring_guide() -> None:
    port = free_port()
    substitutions = {
        "elastic dashboard": f"elastic dashboard --listen 127.0.0.1:{port}",
        "s3://my-bucket/my-run": "outputs/llama/checkpoint",
    }

    def has_dashboard() -> bool:
        with suppress(OSError), urlopen(f"http://127.0.0.1:{port}") as response:
            return digest.encode() in response.read()
        return False

    # The page uses the job of the operating guide. test_spot_page.py tests the webhook.
    operating = Page("docs/running/operating.md", {"20000": "100"})
    with Page("docs/running/monitoring.md", substitutions) as page:
        page.shells = operating.shells
        operating.run("export ELASTIC_DUMP_FOLDER")
        digest = weights(train_through_a_kill(operating, "--standalone 3", "outputs/llama"))
        page.variables = {"PWD": str(operating.folder)}
        page.skip("ELASTIC_WEBHOOK_URL")
        page.start("elastic dashboard").until(has_dashboard)
        page.run("elastic report")
        assert digest in (page.folder / "report.html").read_text()


def test_campaign_clusters_guide() -> None:
    addresses = {f"host{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
    substitutions = {
        "--join": '--node-id "$NAME" --listen "$ADDRESS" --join',
        "host1:29400": addresses["host1"],
        "host2:29400": addresses["host2"],
        "--restart": "--restart --training.steps 20",
    }

    def on_all_nodes(words: str) -> str:
        nodes = [page.start(words, NAME=name, ADDRESS=addresses[name]) for name in addresses]
        return "".join(node.finish() for node in nodes)

    Process(ELASTIC, "init").finish()
    with Page("docs/running/clusters.md", substitutions) as page:
        # `make test-slurm` runs that example.
        page.skip("sbatch")
        page.run("export ELASTIC_TOKEN")
        on_all_nodes("elastic doctor")
        assert result(on_all_nodes("elastic run"))[0] == 20


def test_every_guide_with_commands_or_output_has_a_test() -> None:
    here = Path(__file__)
    tests = here.read_text() + here.with_name("test_fleet.py").read_text()
    pages = [str(it.relative_to(ROOT)) for it in ROOT.glob("docs/**/*.md")]
    guides = [it for it in pages if not it.startswith(("docs/reference/", "docs/internals/"))]
    for guide in ["README.md", *guides]:
        languages = {block.language for block in read_blocks(guide)}
        assert not languages & {"", "bash", "shell", "console"}, f"{guide}: use sh or text"
        assert not languages & {"sh", "text"} or f'("{guide}"' in tests, f"{guide} has no test"


@pytest.mark.parametrize(
    ("shown", "missing"),
    [
        ("step  7/500  loss 4.25\n…\n! lost n1 … after 1 min 3 s", []),
        ("weights sha256 0123456789abcdef…", []),
        ("step 7/500", ["step 7/500"]),
        ("! evicted n1 …", ["! evicted n1 …"]),
    ],
)
def test_shown_lines_must_be_real_and_whole(shown: str, missing: list[str]) -> None:
    output = "step 10/20 loss 1e-3\nother\n! lost n2 (SIGKILL) after 0.5 s\nweights sha256 "
    assert missing_lines(shown, output + "ab" * 32) == missing
