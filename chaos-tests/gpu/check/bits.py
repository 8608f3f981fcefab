"""Jobs that must end with the bits of a quiet run, whatever they go through."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec

from . import inputs
from .bench import Bench, Failure, Group, Json, NotRun, Row, read_steps, with_keys
from .fleet import Fleet

# It takes a fleet through faults, and returns what the console must then say.
Drill = Callable[[Fleet], list[str]]

FAMILIES = """llama2 llama3 llama4 mistral mixtral qwen2 qwen3 qwen3_moe gemma2 gemma3 phi3 smollm3
    olmo3 granite deepseek_v3 gpt_oss gpt2"""
WORDS = 256
TINY = f"""--model.vocab_size={WORDS} --training.seq_len=256 --training.local_batch_size=2
    --training.global_batch_size=8 --training.steps=20 --training.mixed_precision_param=bfloat16
    --optimizer.lr=3e-3 --lr_scheduler.warmup_steps=5 --checkpoint.interval=4"""
FLOAT8 = "--model.converters=quantize.linear.float8 --quantize.linear.float8.filter_fqns=output"
FSDP = "--parallelism.sharding=FULL_SHARD"
FEATURES = {
    "float32": "--training.mixed_precision_param=float32",
    "float16": "--training.mixed_precision_param=float16",
    "float8": FLOAT8,
    "float8-rowwise": f"{FLOAT8} --quantize.linear.float8.recipe_name=rowwise",
    "bfloat16-sums": "--training.mixed_precision_reduce=bfloat16",
    "adam": "--optimizer.name=Adam",
    "sgd": "--optimizer.name=SGD --optimizer.lr=0.1",
    "muon": "--optimizer.name=Muon",
    "offload": "--training.enable_cpu_offload",
    "documents": "--model.attn_mask_type=block_causal --training.seq_len=2048",
    "recomputed": "--activation_checkpoint.mode=full --training.seq_len=4096",
}
# Enough to outlast the faults. Ranks that share a GPU take turns on it, so each collective is slow.
MESH = "--training.steps=30 --model.n_layers=2"
SCRIPT_STEPS = 30
RESUMED = "from the checkpoint of step"
NOTHING_LOST = "No step was lost"


def tiny(bench: Bench, keys: str) -> list[str]:
    data = f"--training.dataset_path={inputs.corpus(bench, WORDS)}/tokens"
    short = ["--training.seq_len=16"] * bench.machine.is_small
    return with_keys([*TINY.split(), data], *keys.split(), *short)


def compare(
    bench: Bench,
    job: Sequence[object],
    drill: Drill,
    nodes: int,
    layout: Sequence[str] = (),
    quiet_nodes: int = 1,
) -> Json:
    """Trains `job` without faults. Then again in `layout`, through `drill`."""
    quiet = Fleet(bench, "quiet", quiet_nodes, [f"--min-nodes={quiet_nodes}", *job])
    quiet.release("computing")
    quiet.start(*range(quiet_nodes))
    expected = quiet.finish()
    losses = [line["loss"] for line in read_steps(quiet.folder)]
    if expected["failures"] or not all(loss is not None and math.isfinite(loss) for loss in losses):
        raise Failure(f"the quiet run had {expected['failures']} failures, and losses {losses}")

    fleet = Fleet(bench, "faults", nodes, [*layout, *job])
    effects = drill(fleet)
    found = fleet.finish()
    for words in effects:
        if words not in fleet.console():
            raise Failure(f"a fault had no effect: the console lacks '{words}'")
    if found["failures"] > fleet.faults:
        raise Failure(f"{fleet.faults} faults have caused {found['failures']} failures")
    for digest in ("weights_sha256", "state_sha256", "loss_sha256"):
        if not found[digest] or found[digest] != expected[digest]:
            raise Failure(f"{digest} is {found[digest]}, but {expected[digest]} without faults")
    detail = f"same bits, {found['weights_sha256'][:8]}; loss {losses[0]:.3f} to {losses[-1]:.3f}"
    return {"detail": detail, "incidents": found["incidents"]}


def resume(fleet: Fleet) -> list[str]:
    """A lone node is killed, and continues from its checkpoint."""
    fleet.start(0)
    fleet.save()
    fleet.train("a step after the checkpoint")
    fleet.kill(0)
    fleet.start(0)
    return [RESUMED]


def lose_one_then_all(fleet: Fleet) -> list[str]:
    """One of two nodes continues from memory. Then both continue from a checkpoint."""
    fleet.start(0, 1)
    fleet.train("a step on both nodes", 2)
    fleet.kill(1)
    fleet.train("a step after the kill")
    fleet.save()
    fleet.kill(0)
    fleet.start(0, 1)
    return [NOTHING_LOST, RESUMED]


def kill_join_freeze(fleet: Fleet) -> list[str]:
    nodes = len(fleet.addresses)
    fleet.start(*range(nodes))
    fleet.train("a step on all nodes", nodes)
    fleet.kill(nodes - 1)
    fleet.train("a step after the kill")
    fleet.start(nodes - 1)
    fleet.train("a step after the join", nodes)
    fleet.freeze(1)
    fleet.train("a step without the frozen node")
    fleet.thaw(1)
    fleet.train("a step after the thaw")
    return ["its process is gone", "no heartbeat", NOTHING_LOST]


def engine(keys: str, bench: Bench) -> Json:
    return compare(bench, tiny(bench, keys), resume, 1)


@dataclass(frozen=True)
class Mesh:
    nodes: int
    # Keys that keep the bits, so that only the run with faults has them.
    layout: str = ""
    # Keys that change the bits, so that the quiet run has them too.
    keys: str = ""
    quiet_nodes: int = 1

    def run(self, bench: Bench) -> Json:
        job = tiny(bench, f"{MESH} --training.global_batch_size={2 * self.nodes} {self.keys}")
        flags = [f"--min-nodes={self.nodes - 1}", *self.layout.split()]
        return compare(bench, job, kill_join_freeze, self.nodes, flags, self.quiet_nodes)


def job_file(base: str, keys: str, bench: Bench) -> Json:
    chats = inputs.write_chats(bench.folder, inputs.chat_lengths(100, 60, 256))
    file = inputs.starter(bench, inputs.model(bench, base), chats, has_lora=True)
    flags = f"--training.steps={SCRIPT_STEPS} --training.global_batch_size=4 {keys}"
    flags += " --training.local_batch_size=2"
    job = [file, "--checkpoint.interval=4", *flags.split()]
    return compare(bench, job, lose_one_then_all, 2, ["--min-nodes=1"])


def script(name: str, base: str, settings: Json, bench: Bench) -> Json:
    if settings.get("liger") and not (find_spec("liger_kernel") and bench.machine.device == "cuda"):
        raise NotRun("needs liger-kernel and a GPU")
    chats = inputs.write_chats(bench.folder, inputs.chat_lengths(100, 60, 256))
    job = {"model": str(inputs.model(bench, base)), "data": str(chats), "steps": SCRIPT_STEPS}
    file, argument = bench.program(name, job | settings)
    arguments = ["--checkpoint.interval=4", file, "--", argument]
    return compare(bench, arguments, lose_one_then_all, 2, ["--min-nodes=1"])


def engine_rows() -> list[Row]:
    keys = {family: f"--model.name={family}" for family in FAMILIES.split()} | FEATURES
    return [Row(name, partial(engine, own)) for name, own in keys.items()]


def mesh_rows() -> list[Row]:
    gathered = f"{FLOAT8} --quantize.linear.float8.enable_fsdp_float8_all_gather"
    experts = "--parallelism.expert_parallel_degree=2 --model.name=qwen3_moe"
    meshes = {
        "ddp": Mesh(3),
        "fsdp": Mesh(3, layout=FSDP),
        "tp": Mesh(4, keys="--parallelism.tensor_parallel_degree=2", quiet_nodes=2),
        "pp": Mesh(4, layout="--parallelism.pipeline_parallel_degree=2"),
        "cp": Mesh(4, keys="--parallelism.context_parallel_degree=2", quiet_nodes=2),
        "ep": Mesh(4, keys=experts, quiet_nodes=2),
        "fsdp-float8": Mesh(3, layout=FSDP, keys=f"{gathered} {FEATURES['bfloat16-sums']}"),
    }
    return [Row(name, mesh.run) for name, mesh in meshes.items()]


def script_rows() -> list[Row]:
    hf = {"devices": 2, "arguments": {"per_device_train_batch_size": 2}}
    rows = {
        "qwen3.5-script": partial(job_file, "qwen3.5", ""),
        "grpo": partial(script, "grpo_job", "llama", {}),
        "hf-liger": partial(script, "sft_job", "llama", hf | {"liger": True}),
        "hf": partial(script, "sft_job", "llama", hf),
        "hf-qlora": partial(script, "sft_job", "llama", hf | {"lora": inputs.LORA, "nf4": True}),
        "hf-experts": partial(script, "sft_job", "qwen3_moe", hf),
        "accelerator": partial(script, "accelerator_job", "llama", {}),
        "lora": partial(job_file, "llama", ""),
        "qlora": partial(job_file, "llama", "--quantize.base=nf4"),
    }
    return [Row(name, run) for name, run in rows.items()]


GROUPS = [
    Group("engine", "The engine, through a kill and a resume", engine_rows(), 8, 120),
    Group("meshes", "Nodes on NCCL, through a kill, a join and a frozen node", mesh_rows(), 4),
    Group("scripts", "Fine-tunes, through the loss of one node and of both", script_rows(), 8),
]
