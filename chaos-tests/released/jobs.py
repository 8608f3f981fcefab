"""The jobs whose digests are recorded: new ones in each layout, and stopped ones."""

import json
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from driver import HERE, PATIENT, RELEASE, Elastic, standalone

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
        RELEASE / "sharded.tar.gz",
        ["run", "job.toml", SHARDED, "--training.steps=60", "--checkpoint.keep_latest_k=1"]
        + [*standalone(3), PATIENT],
    ),
    "27db1be-lora": Stopped(
        RELEASE / "lora.tar.gz", [*LORA.split(), SHARDED, *standalone(2), PATIENT]
    ),
    "27db1be-fit": Stopped(
        RELEASE / "fit.tar.gz",
        ["run", "fit_job.py", "--checkpoint.interval=5", "--elastic.device=cpu"]
        + [*standalone(1), PATIENT],
    ),
}
NAMES = [*LAYOUTS, *STOPPED]


def digests(elastic: Elastic, name: str) -> dict[str, str]:
    """Trains the job with this name to its end."""
    if name in LAYOUTS:
        nodes, keys = LAYOUTS[name]
        return elastic.train(*elastic.new_job(nodes), SHORT, *keys)
    job = STOPPED[name]
    elastic.remove("outputs", "data", "cache")
    elastic.unpack(job.archive)
    elastic.remove(*job.lost)
    return (elastic.with_python() if "fit_job.py" in job.command else elastic).train(*job.command)


def store(elastic: Elastic, name: str, *inputs: str) -> None:
    """Starts a job of `STOPPED`, stops it, and archives it with its inputs."""
    job = STOPPED[name]
    elastic.remove("outputs")
    with elastic.running(*job.command):
        pass
    tar = ["tar", "--create", "--gzip", "--numeric-owner", "--exclude=*.log", "--exclude=tb"]
    tar += ["--exclude=join-line", "--exclude=*.sock", "--file", str(job.archive)]
    subprocess.run([*tar, "outputs", *inputs], cwd=elastic.folder, check=True)


def record_stopped_jobs(elastic: Elastic) -> None:
    shutil.copy(HERE / "job.toml", elastic.folder)
    shutil.copy(HERE / "../../LICENSE-APACHE", elastic.folder / "text.txt")
    elastic.environment["ELASTIC_SHARD_TOKENS"] = "4096"
    elastic("data", "prepare", "text.txt", "--out=data")
    del elastic.environment["ELASTIC_SHARD_TOKENS"]
    store(elastic, "27db1be-sharded", "job.toml", "data")

    # The model is not archived: the job resumes from its `base` folder.
    elastic("ckpt", "to-hf", "outputs/checkpoint", "model")
    records = [{"instruction": f"Double {n}.", "output": f"It is {2 * n}."} for n in range(10)]
    (elastic.folder / "alpaca.json").write_text(json.dumps(records))
    store(elastic, "27db1be-lora", "alpaca.json")
    elastic.remove("model")

    shutil.copy(HERE / "fit_job.py", elastic.folder)
    store(elastic.with_python(), "27db1be-fit", "fit_job.py")
