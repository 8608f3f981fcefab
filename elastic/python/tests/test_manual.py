"""Runs the commands of the README and the guides, with tiny models and few steps.

manual.py explains how a page's blocks are read. test_spot_page.py has the spot guide.
"""

import json
import os
import re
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

# The hub's test double serves tiny models under these names.
SMALL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LARGE_MODEL = "Qwen/Qwen3-8B"
# So that each mesh of a short job prints a line.
EVERY_STEP = "--metrics.log_freq 1"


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
    """Runs the page's `elastic status` and `kill` on three nodes, and awaits the node's return."""
    await_output(job, r"step +\d+/[^\n]* mesh dp\S*3")
    now = status(page, dump_folder)
    page.substitute("PID", str(now["nodes"][1]["pid"]))
    if dump_folder != "outputs":
        nearby = page.shell("elastic status", page.folder).finish(4)
        assert f" {now['nodes'][1]['pid']} " in nearby, nearby
    if "kill -9" not in page.take("elastic status"):
        page.run("elastic status")
    page.run("kill -9")
    await_output(job, r"continues on 2 nodes.*continues on 3 nodes.*\nstep +\d+/")


def train_through_a_kill(page: Page, words: str, dump_folder: str = "outputs") -> str:
    page.substitute("--standalone 3", f"--standalone 3 {EVERY_STEP}")
    with slow_steps():
        job = page.start(words)
        kill_a_node(page, job, dump_folder)
    return job.finish()


def check_script_guide(page: Page) -> None:
    """A guide promises that its script ends with the same weights as under plain Python."""
    output = train_through_a_kill(page, "elastic run --standalone 3")
    assert weights(output) == weights(Process(PYTHON, "train.py").finish())


def test_readme() -> None:
    write_model(f"hub/models/{SMALL_MODEL}")
    with Page("README.md", {"--train.epochs 1": "--train.epochs 4"}) as page:
        page.skip("make train")
        output = train_through_a_kill(page, "elastic finetune", "out/finetune/lora")
        page.run("elastic generate")
        page.substitute("s3://my-bucket/my-run", "bucket --print-config")
        page.substitute("--elastic.device cuda", "--elastic.device cpu")
        page.run("elastic run finetune.toml")
        page.substitute("elastic init demo", "elastic init quiet")
        page.substitute("cd demo", "cd quiet")
        assert result(page.run("elastic finetune")) == result(output)


def test_quickstart() -> None:
    with Page("docs/quickstart.md", {"--training.steps 3000": "--training.steps 70"}) as page:
        page.skip("make wheel")
        page.run("elastic init")
        output = train_through_a_kill(page, "--standalone 3")
        page.run("elastic events")
        assert (page.folder / "model.pt").exists()
        assert weights(page.run("--standalone 1")) == weights(output)


def test_campaign_finetune_guide() -> None:
    write_model(f"hub/models/{SMALL_MODEL}")
    write_model(f"hub/models/{LARGE_MODEL}", "qwen3", head_dim=16)
    with Page("docs/guides/finetune.md") as page:
        page.run("elastic init")
        page.run("--print-examples")
        page.run("--train.epochs")
        page.run("elastic generate")
        page.run("elastic ckpt to-hf")
        AUTO.from_pretrained(page.folder / "merged")
        page.run("elastic plan")


def test_campaign_pretrain_guide() -> None:
    write_model(f"hub/models/{SMALL_MODEL}")
    with Page("docs/guides/pretrain.md", {"2 job.toml": "2 job.toml --training.steps 30"}) as page:
        page.run("elastic init")
        starter = (page.folder / "job.toml").read_text().splitlines()
        assert set(page.take("[model]").splitlines()) <= set(starter)
        page.run("elastic run")
        page.run("elastic generate")
        AUTO.from_pretrained(page.folder / "exported")
        page.run("elastic data prepare")
        page.run("elastic plan")


def test_campaign_trainer_guide() -> None:
    # transformers takes a folder before a name on the hub.
    write_model(SMALL_MODEL)
    with Page("docs/guides/trainer.md", {"max_steps=40": "max_steps=100"}) as page:
        page.skip("pip install", "--nproc-per-node gpu")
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
        page.skip("--nproc-per-node gpu")
        page.save("train.py", "init_process_group")
        nodes = [page.start("--rdzv-id demo") for _ in range(2)]
        nodes[0].until(lambda: any("world size 2" in node.output() for node in nodes))
        page.run("elastic status")
        page.substitute("PID", str(status(page, "outputs/torchrun/demo")["nodes"][1]["pid"]))
        page.run("kill -9")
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
        "--elastic.device cuda": "--training.steps 20",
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
