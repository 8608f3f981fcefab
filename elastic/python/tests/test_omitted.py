"""`checkpoint.save_frozen_weights = false`: checkpoints without a script's frozen weights."""

import json
import logging
import os
import re
import shutil
import threading
import time
from pathlib import Path

import pytest
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
from harness import ELASTIC, ROOT, SCRIPTS, Process, run, weights

SCRIPT = SCRIPTS / "frozen_base.py"
OMIT = "--checkpoint.save_frozen_weights=false"
FROZEN = {f"layers.{layer}.base.{name}" for layer in range(3) for name in ("weight", "bias")}


def write_base(width=64, swaps=False):
    random = torch.Generator().manual_seed(1)
    shapes = {name: [width] * (1 + name.endswith("weight")) for name in sorted(FROZEN)}
    base = {name: torch.randn(shape, generator=random) / width for name, shape in shapes.items()}
    if swaps:
        # The identity's sample of the weights has only their ends, and a plain sum has no order.
        row = base["layers.2.base.weight"][width // 2]
        row[[0, 2]] = row[[2, 0]]
    safetensors.torch.save_file(base, "base.safetensors")


def train(mode, steps, *keys, nodes=1, code=0, **env):
    flags = [f"--min-nodes={nodes}", f"--training.steps={steps}", *keys]
    return run(nodes, *flags, SCRIPT, "--", *mode.split(), **env).finish(code)


def quiet(mode, steps):
    digest = weights(train(mode, steps))
    shutil.rmtree("outputs")
    return digest


def frozen_in(step):
    index = dcp.FileSystemReader(f"outputs/checkpoint/step-{step}").read_metadata()
    return FROZEN & index.state_dict_metadata.keys()


def check_stored_job(mode):
    write_base()
    expected = quiet(mode, 6)
    said = train(mode, 2)
    assert said.count("most of each checkpoint is 49.9 kB of frozen weights") == 1, said
    assert OMIT in said and frozen_in(2) == FROZEN
    said = train(mode, 4, OMIT, nodes=2)
    assert "most of each" not in said and not frozen_in(4)
    write_base(swaps=True)
    said = train(mode, 6, OMIT, code=3)
    assert "frozen weight layers.2.base.weight differs" in said and "Traceback" not in said, said
    write_base()
    # Without the key, the job still loads that checkpoint.
    assert weights(train(mode, 6)) == expected and frozen_in(6) == FROZEN


def test_a_stored_job_leaves_them_out_and_resumes_only_with_the_same_ones():
    check_stored_job("sharded")


def test_campaign_a_stored_job_without_sharding_does_too():
    check_stored_job("replicated")


def test_campaign_a_frozen_weight_that_changes_is_saved():
    write_base()
    expected = quiet("teacher", 4)
    train("teacher omit", 3, "--checkpoint.interval=1")
    assert [frozen_in(1), frozen_in(3)] == [set(), {"layers.1.base.weight"}]
    assert weights(train("teacher omit", 4)) == expected
    said = Process(ELASTIC, "ckpt", "dcp-to-torch", "outputs", "all.pt").finish()
    assert "lacks 5 frozen tensors" in said


@pytest.mark.parametrize("mode", ["replicated", "sharded"])
def test_campaign_plan_counts_what_is_saved(mode):
    write_base()

    def planned(*keys):
        said = Process(ELASTIC, "plan", "--json", *keys, SCRIPT, "--", mode).finish()
        return json.loads(said[said.index("{") :])["checkpoint_bytes"]

    trained = 3 * 2 * 64 * 12
    assert (planned(OMIT), planned()) == (trained, trained + 3 * 65 * 64 * 4)


@pytest.mark.parametrize("mode", ["replicated", "sharded"])
def test_campaign_weights_that_only_a_checkpoint_has_are_never_lost(mode):
    write_base()
    expected = quiet(mode, 4)
    train(mode, 2)
    write_base(swaps=True)
    if mode == "sharded":
        said = train(mode, 4, OMIT, code=3)
        assert "other values of the frozen weight layers.2.base.weight" in said, said
        assert weights(train(mode, 4)) == expected
    else:
        assert weights(train(mode, 4, OMIT)) == expected
        assert frozen_in(4) == {"layers.2.base.weight"}


@pytest.mark.parametrize("mode", ["replicated", "sharded", "mapped"])
def test_campaign_a_kill_without_peer_copies_ends_with_the_quiet_digest(mode):
    write_base()
    expected = quiet(mode, 6)
    keys = ["--checkpoint.interval=2", "--checkpoint.async_mode=disabled"]
    keys += ["--elastic.peer_copies=off"] * (mode != "replicated")
    said = train(f"{mode} omit", 6, *keys, nodes=3, KILL_AT="5")
    assert Path("killed").exists() and weights(said) == expected and not frozen_in(6)
    assert ("checkpoint of step 4" in said.partition("! lost")[2]) == (mode != "replicated"), said
    logs = "".join(path.read_text() for path in Path("outputs/nodes").glob("*/worker-0.log"))
    assert ("restarting this worker" in logs) == (mode == "sharded")


def test_a_job_that_was_stored_without_its_frozen_weights_resumes():
    """The fixture has two steps of `train("sharded omit", 2)`. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/frozen-omitted.tar.gz")
    said = run(
        1, "--min-nodes=1", "--training.steps=3", "train.py", "--", "sharded", "omit"
    ).finish()
    assert "from step 2" in said and "finished: step 3" in said and not frozen_in(3)


@pytest.mark.parametrize("mode", ["replicated", "sharded"])
def test_campaign_a_save_fits_into_a_notice_on_a_slow_bucket(mode, monkeypatch):
    """The frozen weights would take 60 s, and the notice is 20 s."""
    from moto.server import create_backend_app
    from werkzeug.serving import make_server

    write_base(width=1024)
    s3, lock, rate, received = create_backend_app("s3"), threading.Lock(), 200_000, []
    s3.test_client().put("/bucket")

    def serve(request, respond):
        size = int(request.get("CONTENT_LENGTH") or 0)
        if ".distcp" in request["PATH_INFO"]:
            received.append(size)
            time.sleep(size / rate)
        with lock:
            return s3(request, respond)

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = make_server("127.0.0.1", 0, serve, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "testing")
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.port}")
    keys = [
        f"--checkpoint.folder=s3://bucket/{mode}",
        "--checkpoint.recovery=false",
        "--min-nodes=2",
    ]
    keys += ["--checkpoint.interval=1000000", "--elastic.preemption_notice=file:notice"]
    job = run(2, *keys, "--training.steps=1000000", SCRIPT, "--", mode, "omit")
    job.until(lambda: re.search(r"(?m)^step +10/", job.output()))
    Path("partial").write_text("20")
    Path("partial").rename("notice")
    job.until(lambda: job.child.poll() is not None)
    [saved] = re.findall(r"checkpoint of step (\d+) committed", job.output())
    assert int(saved) >= max(map(int, re.findall(r"(?m)^step +(\d+)/", job.output())))
    assert sum(received) < 500_000
    Path("notice").unlink()
    shutil.rmtree("outputs")
    said = train(f"{mode} omit", int(saved) + 3, keys[0])
    assert f"from step {saved}" in said, said
    shutil.rmtree("outputs")
    assert weights(said) == quiet(mode, int(saved) + 3)
    server.shutdown()
