"""Takes `fsdp=` and `deepspeed=` out of `TrainingArguments`, as a request to shard.

Their constructor would start DeepSpeed before `elastic.hf` sees them, so `import elastic` wraps it.
"""

import json
import os
from collections.abc import Iterator
from contextlib import nullcontext
from functools import wraps
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from _elastic import launch
from _elastic.imports import when_imported

from .._base.patching import patched
from .._gpus import foreign_gpus, redirect

# The attribute of `TrainingArguments` that holds the request, as plain data so that it pickles.
REQUEST = "_elastic_request"
# Keys of a DeepSpeed file that must be "auto" or equal the argument, as transformers demands.
MATCHING = {
    "train_micro_batch_size_per_gpu": "per_device_train_batch_size",
    "gradient_accumulation_steps": "gradient_accumulation_steps",
    "gradient_clipping": "max_grad_norm",
    "optimizer.params.lr": "learning_rate",
    "optimizer.params.eps": "adam_epsilon",
    "optimizer.params.weight_decay": "weight_decay",
    "scheduler.params.warmup_max_lr": "learning_rate",
    "fp16.enabled": "fp16",
    "bf16.enabled": "bf16",
}
SCHEDULERS = {
    "WarmupLR": "constant_with_warmup",
    "WarmupDecayLR": "linear",
    "WarmupCosineLR": "cosine",
}


def intercept_arguments() -> None:
    # Under torchrun, the script uses the stock trainer.
    if launch.current or "LOCAL_RANK" not in os.environ:
        when_imported("transformers.training_args", wrap_arguments)
        when_imported("accelerate.state", wrap_state)


def wrap_state(module: ModuleType) -> None:
    kind, stock = module.PartialState, module.PartialState.__init__

    @wraps(stock)
    def construct(state: Any, *args: Any, **kwargs: Any) -> None:
        is_first = not kind._shared_state
        if not torch.distributed.is_initialized():
            # With a backend, Accelerate would count the emulated processes as real ones.
            kwargs.pop("backend", None)
        stock(state, *args, **kwargs)
        if is_first and launch.current:
            from .._inspection.processes import mark_if_late

            mark_if_late()  # A joining process may have to skip the main process's set-up.

    kind.__init__ = construct


def wrap_arguments(module: ModuleType) -> None:
    kind = module.TrainingArguments
    post_init, main_process_first = kind.__post_init__, kind.main_process_first

    @wraps(post_init)
    def construct(args: Any) -> None:
        take_request(args)
        averages = args.average_tokens_across_devices
        post_init(args)
        # transformers 4 turns this option off in a single process.
        args.average_tokens_across_devices = averages

    @wraps(main_process_first)
    def in_any_order(args: Any, *rest: Any, **options: Any) -> Any:
        """`world_size` is `devices`, but there is no process group to wait in."""
        if args.world_size > 1 and args.parallel_mode.value == "not_parallel":
            return nullcontext()
        return main_process_first(args, *rest, **options)

    kind.__post_init__, kind.main_process_first = construct, in_any_order
    if foreign_gpus():  # Other workers own some of this node's GPUs.
        keep_own_gpu(kind)


def keep_own_gpu(kind: Any) -> None:
    """Stops `TrainingArguments` from selecting the first GPU, as it does without a launcher."""
    post_init = kind.__post_init__
    stock_device = kind.device.fget

    @wraps(post_init)
    def construct(args: Any) -> None:
        with patched(torch.cuda, set_device=lambda _: None):
            post_init(args)

    kind.__post_init__ = construct
    kind.device = property(lambda args: redirect(stock_device(args)))


def take_request(args: Any) -> None:
    request = {}
    if args.deepspeed:
        request["deepspeed"] = flatten(read("deepspeed", args.deepspeed))
        args.deepspeed = args.deepspeed_plugin = None
    if args.fsdp:
        words = args.fsdp.split() if isinstance(args.fsdp, str) else args.fsdp
        options = [] if words is True else [getattr(word, "value", word) for word in words]
        config = read("fsdp_config", args.fsdp_config or {}).items()
        request["fsdp"] = {key.removeprefix("fsdp_"): value for key, value in config}
        request["fsdp"] |= dict.fromkeys(options, True)
        args.fsdp, args.fsdp_plugin_args = "", None
        args.fsdp_config = {key: False for key in ("xla", "xla_fsdp_v2", "xla_fsdp_grad_ckpt")}
    if request:
        setattr(args, REQUEST, request)


def read(name: str, given: Any) -> dict[str, Any]:
    try:
        if not isinstance(given, dict):
            is_json = isinstance(given, str) and given.lstrip().startswith("{")
            given = json.loads(given if is_json else Path(given).read_bytes())
        if not isinstance(given, dict):
            raise ValueError("it is not a JSON object")
    except (OSError, ValueError, TypeError) as error:
        raise ValueError(f"{name}={given!r} cannot be read as JSON: {error}") from None
    return given


def flatten(config: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for key, value in config.items():
        is_nested = isinstance(value, dict)
        flat |= flatten(value, f"{prefix}{key}.") if is_nested else {prefix + key: value}
    return flat


class Request:
    """What the trainer's arguments ask of FSDP or DeepSpeed."""

    def __init__(self, args: Any) -> None:
        request = getattr(args, REQUEST, {})
        self.args, self.given = args, list(request)
        self.fsdp = dict(request.get("fsdp", {}))
        self.deepspeed = dict(request.get("deepspeed", {}))

    def shards(self) -> bool | None:
        """Whether the request is to shard the model, or `None` if there is no request."""
        stage = self.deepspeed.get("zero_optimization.stage", 0)
        is_off = self.fsdp.get("no_shard") or ("deepspeed" in self.given and stage == 0)
        return not is_off if self.given else None

    def apply(self, model: torch.nn.Module) -> None:
        """Maps the request's activation checkpointing and scheduler to `TrainingArguments`."""
        recomputes = str(self.fsdp.get("activation_checkpointing")).lower() in ("true", "1")
        if recomputes and getattr(model, "supports_gradient_checkpointing", False):
            del self.fsdp["activation_checkpointing"]
            is_new = hasattr(self.args, "activation_checkpointing")
            argument = "activation_checkpointing" if is_new else "gradient_checkpointing"
            setattr(self.args, argument, True)
        if kind := SCHEDULERS.get(self.deepspeed.get("scheduler.type", "")):
            self.args.lr_scheduler_type = type(self.args.lr_scheduler_type)(kind)

    def expected(self, devices: int) -> dict[str, tuple[str, object]]:
        args = self.args
        total = args.per_device_train_batch_size * args.gradient_accumulation_steps * devices
        found = {key: (name, getattr(args, name)) for key, name in MATCHING.items()}
        found["train_batch_size"] = f"the batch of devices={devices}", total
        found["optimizer.params.betas"] = "adam_beta1 and 2", [args.adam_beta1, args.adam_beta2]
        if args.warmup_steps >= 1:
            found["scheduler.params.warmup_num_steps"] = "warmup_steps", args.warmup_steps
        return found

    def refusals(self, devices: int) -> Iterator[str]:
        config = self.deepspeed
        for key, (name, value) in self.expected(devices).items():
            if config.get(key, "auto") not in ("auto", value):
                given = f"deepspeed's {key}={config[key]!r}"
                yield f'{given}: {name} is {value!r}, so set it to "auto"'
        optimizer = str(config.get("optimizer.type", "")).lower()
        if optimizer and not (optimizer in ("adam", "adamw") and "adamw" in self.args.optim.value):
            yield f"deepspeed's optimizer {config['optimizer.type']}: remove it, and set optim"
        if (kind := config.get("scheduler.type", "WarmupLR")) not in SCHEDULERS:
            yield f"deepspeed's scheduler {kind}: remove it, and choose with lr_scheduler_type"
        if self.fsdp.get("xla"):
            yield "fsdp_config's xla: remove it, since elastic runs on CPUs and CUDA"

    def notes(self, devices: int) -> Iterator[str]:
        kept = {"zero_optimization.stage", "optimizer.type", "scheduler.type"}
        kept |= {"full_shard", "auto_wrap", "no_shard", *self.expected(devices)}
        for name in self.given:
            config = self.fsdp if name == "fsdp" else self.deepspeed
            set_keys = [key for key, value in config.items() if value not in (False, None, "none")]
            dropped = [key for key in set_keys if key not in kept and config[key] != "auto"]
            how = "shards the model" if self.shards() else "replicates the model"
            rest = f". Not carried over: {', '.join(dropped)}" if dropped else ""
            yield f"{name}: elastic {how} in its place{rest}"
        if any(key.startswith("hybrid_shard") for key in self.fsdp):
            yield "for hybrid_shard, pass --parallelism.sharding=hsdp"
        if kind := SCHEDULERS.get(self.deepspeed.get("scheduler.type", "")):
            yield f"deepspeed's scheduler becomes lr_scheduler_type={kind!r}, with a linear warm-up"
        if "optimizer.type" in self.deepspeed and self.args.weight_decay:
            yield "unlike deepspeed's optimizer, the trainer's does not decay biases and norms"
        if "deepspeed" in self.given and "gradient_clipping" not in self.deepspeed:
            norm = self.args.max_grad_norm
            yield f"deepspeed has no gradient_clipping, so max_grad_norm={norm} applies"
