"""Takes Accelerate's FSDP and DeepSpeed plugins as a request to shard."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from .._process import warn

UNSUPPORTED = ("deepspeed_plugins", "megatron_lm_plugin", "torch_tp_plugin", "parallelism_config")


class Request(NamedTuple):
    shard: bool = False
    units: list[str] | None = None
    max_norm: float | None = None


def take_request(options: dict[str, Any]) -> Request:
    """Removes the plugins from the arguments of `Accelerator`."""
    for name in filter(options.get, UNSUPPORTED):
        raise ValueError(
            f"{name}: elastic.Accelerator divides the work itself. Remove it, pass shard=True, or "
            "run the unchanged script with `elastic torchrun`"
        )
    if fsdp := options.pop("fsdp_plugin", None):
        return from_fsdp(fsdp)
    if deepspeed := options.pop("deepspeed_plugin", None):
        return from_deepspeed(deepspeed, options)
    return Request()


def from_fsdp(plugin: Any) -> Request:
    if not hasattr(plugin, "sharding_strategy"):
        raise TypeError(f"fsdp_plugin must be a FullyShardedDataParallelPlugin, not {plugin!r}")
    if "NO_SHARD" in f"{plugin.sharding_strategy} {plugin.reshard_after_forward}":
        return Request()
    names = ("activation_checkpointing", "mixed_precision_policy", "ignored_modules")
    ignored = [name for name in names if getattr(plugin, name)]
    policy = plugin.cpu_offload
    offloads = getattr(policy, "offload_params", hasattr(policy, "pin_memory"))
    warn_of_ignored("fsdp_plugin", ignored + ["cpu_offload"] * offloads)
    return Request(shard=True, units=plugin.transformer_cls_names_to_wrap or None)


def from_deepspeed(plugin: Any, options: dict[str, Any]) -> Request:
    """DeepSpeed clips and accumulates by its own configuration."""
    config = getattr(plugin, "deepspeed_config", None)
    if config is None:
        raise TypeError(f"deepspeed_plugin must be a DeepSpeedPlugin, not {plugin!r}")
    for name in config.keys() & {"optimizer", "scheduler"}:
        raise ValueError(f"deepspeed_plugin has a {name}: remove it, and make it in the script")
    accumulation = config.get("gradient_accumulation_steps", "auto")
    if accumulation != "auto":
        options["gradient_accumulation_steps"] = accumulation
    for precision in ("bf16", "fp16"):
        if config.get(precision, {}).get("enabled") is True:
            options.setdefault("mixed_precision", precision)
    zero = config.get("zero_optimization", {})
    offloads = [name for name in zero if name.startswith("offload_")]
    used = [name for name in offloads if zero[name].get("device", "none") not in ("none", None)]
    warn_of_ignored("deepspeed_plugin", used)
    clipping = config.get("gradient_clipping", "auto")
    max_norm = None if clipping == "auto" else clipping or None
    return Request(shard=zero.get("stage", 0) != 0, max_norm=max_norm)


def warn_of_ignored(plugin: str, settings: list[str]) -> None:
    if settings:
        warn(f"elastic shards the model itself, and ignores {', '.join(settings)} of {plugin}")


def class_names(classes: Iterable[type | str]) -> list[str]:
    given = [classes] if isinstance(classes, type | str) else list(classes)
    if wrong := [one for one in given if not isinstance(one, type | str)]:
        raise TypeError(f"units must be classes or their names, not a {type(wrong[0]).__name__}")
    return [one if isinstance(one, str) else one.__name__ for one in given]
