"""The jobs whose digests are recorded: new ones in each layout, and stopped ones."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from driver import HERE, PATIENT, RELEASES, Elastic, standalone

SHORT = "--training.steps=6"
SHARDED = "--parallelism.sharding=FULL_SHARD"
TP = "--parallelism.tensor_parallel_degree=2"
CP = "--parallelism.context_parallel_degree=2"
PP = "--parallelism.pipeline_parallel_degree=2"
TIED = "--model.enable_weight_tying=true"
MOE = [
    "--model.name=qwen3_moe",
    "--model.flavor=debugmodel_moe",
    "--model.num_experts=4",
    "--model.top_k=2",
    "--model.moe_inter_dim=16",
]
# Number of nodes and arguments.
LAYOUTS: dict[str, tuple[int, list[str]]] = {
    "replicated": (2, []),
    "full-shard": (3, [SHARDED]),
    "tp": (2, [TP]),
    "cp": (2, [CP]),
    "tied-full-shard": (2, [TIED, SHARDED]),
    "tied-pp": (2, [TIED, PP]),
    "sgd": (1, ["--optimizer.name=SGD", "--optimizer.momentum=0.9"]),
    "adam-zero1": (2, ["--optimizer.name=Adam", "--parallelism.sharding=zero1"]),
    "qwen3": (1, ["--model.name=qwen3"]),
    "gpt2-tp": (2, ["--model.name=gpt2", TP]),
    "wide": (2, ["--model.dim=192", "--model.hidden_dim=520", SHARDED]),
    "qwen3-moe": (1, MOE),
}


@dataclass
class Stopped:
    """A job that a release stopped, and the command that resumes it."""

    archive: Path
    command: list[str]
    lost: tuple[str, ...] = ()

    def programs(self, elastic: Elastic) -> Elastic:
        return elastic.with_python() if self.command[1].endswith(".py") else elastic


OLDEST = ["run", str(HERE / "job.toml"), SHARDED]
LORA = """finetune model --data=alpaca.json --out_dir=outputs --lora_r=2 --lora_mlp=true
    --precision=32-true --train.max_steps=40 --train.global_batch_size=2 --train.save_interval=5
    --train.learning_rate=3e-3 --train.lr_warmup_steps=2 --data.val_split_fraction=0.2
    --elastic.device=cpu --training.dataset_cache_folder=cache"""
STOPPED = {
    "9c79ed2-sharded": Stopped(HERE / "stopped-job.tar.gz", [*OLDEST, *standalone(3)]),
    "9c79ed2-ledger-only": Stopped(
        HERE / "stopped-job.tar.gz", [*OLDEST, "--standalone=2", "--reform"], ("outputs/nodes",)
    ),
    "27db1be-sharded": Stopped(
        HERE / "27db1be/sharded.tar.gz",
        ["run", "job.toml", SHARDED, "--training.steps=60", "--checkpoint.keep_latest_k=1"]
        + [*standalone(3), PATIENT],
    ),
    "27db1be-lora": Stopped(
        HERE / "27db1be/lora.tar.gz", [*LORA.split(), SHARDED, *standalone(2), PATIENT]
    ),
    "27db1be-fit": Stopped(
        HERE / "27db1be/fit.tar.gz",
        ["run", "fit_job.py", "--checkpoint.interval=5", "--elastic.device=cpu"]
        + [*standalone(1), PATIENT],
    ),
    "2e5bf5e-muon": Stopped(
        HERE / "2e5bf5e/muon.tar.gz", ["run", "muon.toml", *standalone(2), PATIENT]
    ),
    "2e5bf5e-sharded-fit": Stopped(
        HERE / "2e5bf5e/sharded-fit.tar.gz",
        ["run", "sharded_fit.py", "--checkpoint.interval=1000", "--checkpoint.keep_latest_k=0"]
        + ["--elastic.device=cpu", *standalone(2), PATIENT],
    ),
    "2e5bf5e-hf": Stopped(
        HERE / "2e5bf5e/hf.tar.gz",
        ["run", "hf_trainer.py", "--elastic.device=cpu", *standalone(1), PATIENT],
    ),
}
NAMES = [*LAYOUTS, *STOPPED]


def recorded_by(name: str) -> str:
    """The release whose programs gave a job's digests."""
    return "2e5bf5e" if name.startswith("2e5bf5e") else "27db1be"


def digests(elastic: Elastic, name: str) -> dict[str, str]:
    """Trains the job with this name to its end."""
    if name in LAYOUTS:
        nodes, keys = LAYOUTS[name]
        return elastic.train(*elastic.new_job(nodes), SHORT, *keys)
    job = STOPPED[name]
    elastic.remove("outputs", "data", "cache")
    elastic.unpack(job.archive)
    elastic.remove(*job.lost)
    return job.programs(elastic).train(*job.command)


@contextlib.contextmanager
def storing(elastic: Elastic, name: str, *inputs: str) -> Iterator[None]:
    """Enters when a job of `STOPPED` has a checkpoint. Stops and archives it on exit."""
    job = STOPPED[name]
    elastic.remove("outputs")
    with job.programs(elastic).running(*job.command):
        yield
    tar = ["tar", "--create", "--gzip", "--numeric-owner", "--exclude=*.log", "--exclude=tb"]
    tar += ["--exclude=join-line", "--exclude=*.sock", "--file", str(job.archive)]
    subprocess.run([*tar, "outputs", *inputs], cwd=elastic.folder, check=True)


def record_stopped_jobs(elastic: Elastic) -> None:
    for name in ("muon.toml", "hf_trainer.py", "sharded_fit.py"):
        shutil.copy(RELEASES[-1] / name, elastic.folder)
    elastic.unpack(HERE / "stopped-job.tar.gz", "data")
    with storing(elastic, "2e5bf5e-muon", "muon.toml", "data"):
        pass

    elastic.environment["STEP_SECONDS"] = "0.3"
    with storing(elastic, "2e5bf5e-hf", "hf_trainer.py"):
        pass

    # The first checkpoint is a recovery checkpoint, which takes two minutes. With it and the
    # eviction of a killed node, the Raft log has commands that 27db1be lacks.
    elastic.environment["STEP_SECONDS"] = "4"
    with storing(elastic, "2e5bf5e-sharded-fit", "sharded_fit.py"):
        status = json.loads(elastic("status", "--json", "--dump-folder=outputs"))
        follower = next(it for it in status["nodes"] if it["id"] != status["job"]["leader"])
        os.kill(follower["pid"], signal.SIGKILL)
        while sum(event["kind"] == "resumed" for event in elastic.events()) < 2:
            time.sleep(1)
    del elastic.environment["STEP_SECONDS"]
