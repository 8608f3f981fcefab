"""The jobs whose digests are recorded: new ones in each layout, and stopped ones."""

import subprocess
from dataclasses import dataclass
from pathlib import Path

from driver import HERE, RELEASES, SITE, Elastic, standalone
from hub_double import LATER_COMMIT, serving_hub
from stored_bucket import serving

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
    "--model.load_balance_coeff=0.001",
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
    uses_hub: bool = False
    # The stored digest of a script, if it covers the release's own package. No later package gives
    # it, and another one would begin a new era, so a test double of `program_of` returns it.
    program_digest: str = ""

    def programs(self, elastic: Elastic) -> Elastic:
        if not self.command[1].endswith(".py"):
            return elastic
        python = elastic.with_python()
        if self.program_digest:
            with (python.folder / SITE / "elastic/_training/identity.py").open("a") as module:
                print(f"program_of = lambda run: {self.program_digest!r}", file=module)
        return python


# Some jobs have stored this value. A restart with another one would begin a new era from the
# ledger, instead of continuing the Raft stores.
AS_STORED = "--elastic.failure_budget_ms=6000"
OLDEST = ["run", str(HERE / "job.toml"), SHARDED]
LORA = """finetune model --data=alpaca.json --out_dir=outputs --lora_r=2 --lora_mlp=true
    --precision=32-true --train.max_steps=40 --train.global_batch_size=2 --train.save_interval=5
    --train.learning_rate=3e-3 --train.lr_warmup_steps=2 --data.val_split_fraction=0.2
    --elastic.device=cpu --training.dataset_cache_folder=cache"""
# With these keys, the digests show whether the padding is skipped.
PADDED = """--model.dim=16 --sft.prompt_style=alpaca --training.seq_len=256
    --training.local_batch_size=4 --training.global_batch_size=12
    --training.mixed_precision_reduce=float32"""
IN_BUCKET = ["run", "small.toml", "--checkpoint.folder=s3://bucket/run", *standalone(1)]
ROLLBACK = [*IN_BUCKET, "--fresh", "--checkpoint.load_step=4"]
FIRST_ROLLBACK = [*ROLLBACK, "--training.skip_batches=4:2"]
BEST = """run small.toml --training.steps=40 --validation.enable --validation.freq=4
    --validation.steps=2 --checkpoint.keep_best --checkpoint.keep_latest_k=1
    --optimizer.lr=0.2 --standalone=2 --min-nodes=2"""
# This ruins the model, so that the best checkpoint is not the latest.
RUINOUS = "--optimizer.weight_decay=6"
STOPPED = {
    "9c79ed2-sharded": Stopped(HERE / "stopped-job.tar.gz", [*OLDEST, *standalone(3)]),
    "9c79ed2-ledger-only": Stopped(
        HERE / "stopped-job.tar.gz", [*OLDEST, "--standalone=2", "--reform"], ("outputs/nodes",)
    ),
    "27db1be-sharded": Stopped(
        HERE / "27db1be/sharded.tar.gz",
        ["run", "job.toml", SHARDED, "--training.steps=60", "--checkpoint.keep_latest_k=1"]
        + [*standalone(3), AS_STORED],
    ),
    "27db1be-lora": Stopped(HERE / "27db1be/lora.tar.gz", [*LORA.split(), SHARDED, *standalone(2)]),
    "27db1be-fit": Stopped(
        HERE / "27db1be/fit.tar.gz",
        ["run", "fit_job.py", "--checkpoint.interval=5", "--elastic.device=cpu"] + [*standalone(1)],
    ),
    "2e5bf5e-muon": Stopped(
        HERE / "2e5bf5e/muon.tar.gz", ["run", "muon.toml", *standalone(2), AS_STORED]
    ),
    "2e5bf5e-sharded-fit": Stopped(
        HERE / "2e5bf5e/sharded-fit.tar.gz",
        ["run", "sharded_fit.py", "--checkpoint.interval=1000", "--checkpoint.keep_latest_k=0"]
        + ["--elastic.device=cpu", *standalone(2), AS_STORED],
    ),
    "2e5bf5e-hf": Stopped(
        HERE / "2e5bf5e/hf.tar.gz",
        ["run", "hf_trainer.py", "--elastic.device=cpu", *standalone(1)],
    ),
    "987d6b15-auto": Stopped(
        HERE / "987d6b15/auto.tar.gz",
        ["run", "small.toml", "--parallelism.sharding=auto", "--checkpoint.keep_latest_k=1"]
        + ["--checkpoint.command=sh command.sh {checkpoint} {step}", *standalone(2)],
    ),
    "987d6b15-steps": Stopped(
        HERE / "987d6b15/steps.tar.gz", ["run", "steps_job.py", *standalone(2)]
    ),
    "987d6b15-rollback": Stopped(
        HERE / "987d6b15/rollback.tar.gz", [*ROLLBACK, "--training.skip_batches=4:9"]
    ),
    "f358a09f-sft": Stopped(
        HERE / "f358a09f/sft.tar.gz", ["run", "sft.toml", *standalone(2, spares=1)], uses_hub=True
    ),
    "f358a09f-accelerator": Stopped(
        HERE / "f358a09f/accelerator.tar.gz",
        ["run", "accelerator_job.py", "--training.mixed_precision_reduce=bfloat16"]
        + ["--checkpoint.interval=7", "--checkpoint.keep_latest_k=1", *standalone(1)],
    ),
    "f820014b-sft": Stopped(
        HERE / "f820014b/sft.tar.gz", ["run", "sft.toml", *standalone(2, spares=1)], uses_hub=True
    ),
    "19da8548-sft": Stopped(
        HERE / "19da8548/sft.tar.gz",
        ["run", "sft.toml", *PADDED.split(), *standalone(2, spares=1)],
        uses_hub=True,
    ),
    "7d581d30-retreat": Stopped(
        HERE / "7d581d30/retreat.tar.gz",
        ["run", "retreat_job.py", "--parallelism.sharding=auto", *standalone(2)],
        program_digest="7f9cd089da88",
    ),
    "0844922c-best": Stopped(HERE / "0844922c/best.tar.gz", [*BEST.split(), RUINOUS]),
}
NAMES = [*LAYOUTS, *STOPPED]
# These were recorded with their padding computed, so they now end with other digests.
ROUND_DIFFERENTLY = {"27db1be-lora"}
# An exclusion ends when the node runs on another machine.
SAME_MACHINE = {"ELASTIC_MACHINE_ID": "recorded"}


def recorded_by(name: str) -> str:
    """The release whose programs gave a job's digests."""
    return next((it for it in RELEASES if name.startswith(it.name)), RELEASES[0]).name


def digests(elastic: Elastic, name: str) -> dict[str, str]:
    """Trains the job with this name to its end."""
    if name in LAYOUTS:
        nodes, keys = LAYOUTS[name]
        return elastic.train(*elastic.new_job(nodes), SHORT, *keys)
    job = STOPPED[name]
    elastic.remove("outputs", "data", "cache", "bucket")
    elastic.unpack(job.archive)
    elastic.remove(*job.lost)
    elastic.environment |= SAME_MACHINE
    if job.uses_hub:
        with serving_hub(elastic, main=LATER_COMMIT):
            return elastic.train(*job.command)
    if not elastic.has("bucket"):
        return job.programs(elastic).train(*job.command)
    with serving(elastic):
        outdated = elastic.run(*FIRST_ROLLBACK)
        if outdated.returncode != 2 or "has been applied before" not in outdated.stderr:
            raise RuntimeError(f"the job has forgotten its first rollback: {outdated}")
        return elastic.train(*job.command)


def archive(elastic: Elastic, job: Stopped, *inputs: str) -> None:
    tar = ["tar", "--create", "--gzip", "--numeric-owner", "--exclude=*.log", "--exclude=tb"]
    tar += ["--exclude=join-line", "--exclude=*.sock", "--exclude=*.old-*"]
    subprocess.run(
        [*tar, "--file", job.archive, "outputs", *inputs], cwd=elastic.folder, check=True
    )
    elastic.remove("outputs")
