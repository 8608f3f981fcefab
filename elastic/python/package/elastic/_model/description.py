"""Describes a model of transformers or PEFT, so that `elastic ckpt` can export its checkpoints.

`Description` in `script_result.rs` documents the fields.
"""

import json
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from torch import Tensor, nn

from .state import uncompiled


def find(model: nn.Module, module: str, kind: str) -> tuple[str, Any]:
    """The outermost submodule of a library's class, and the prefix of its tensors' names."""
    wanted = getattr(sys.modules.get(module), kind, ())
    found = (pair for pair in model.named_modules() if isinstance(pair[1], wanted))
    path, inner = next(found, ("", None))
    return uncompiled(f"{path}.") if path else "", inner


def describe(model: nn.Module, trained: Iterable[Tensor]) -> dict[str, Any]:
    """Empty for other models."""
    prefix, base = find(model, "transformers.modeling_utils", "PreTrainedModel")
    _, wrapper = find(model, "peft.peft_model", "PeftModel")
    names: dict[Tensor, list[str]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        names.setdefault(parameter, []).append(uncompiled(name))
    trained, description = set(trained), dict[str, Any]()
    if base is not None:
        is_local = os.path.isdir(source := str(base.name_or_path or ""))
        description["source"] = os.path.abspath(source) if is_local else source or None
        description["revision"] = None if is_local else getattr(base.config, "_commit_hash", None)
    if wrapper is not None or getattr(base, "peft_config", None):
        tuned = base if wrapper is None else wrapper
        adapter = describe_adapter(tuned, model, base is not None and is_resized(base))
        unsaved = {names[parameter][0] for parameter in trained} - {*adapter["tensors"].values()}
        description["adapter"] = adapter | {"unsaved": sorted(unsaved)}
    elif base is not None:
        own = {p: [name.removeprefix(prefix) for name in all_] for p, all_ in names.items()}
        description["prefix"] = prefix
        description["frozen"] = [n for p, all_ in own.items() if p not in trained for n in all_]
        description["tied"] = [n for p, all_ in own.items() if p in trained for n in all_[1:]]
    return description


def samples(model: nn.Module, trained: Iterable[Tensor]) -> dict[str, list[float]]:
    """The first values of the frozen weights, by their names in a model without adapters."""
    _, base = find(model, "transformers.modeling_utils", "PreTrainedModel")
    trained, found = set(trained), {}
    for name, weight in base.named_parameters() if base is not None else ():
        is_plain = type(weight) is nn.Parameter and weight.is_floating_point()
        if is_plain and weight not in trained and not weight.is_meta and weight.numel():
            values = weight.data.reshape(-1)[:8].float().nan_to_num()
            found[uncompiled(name).replace(".base_layer.", ".")] = values.tolist()
    return found


def is_resized(base: Any) -> bool:
    """PEFT's own test would ask the hub."""
    config = base.config
    revision = getattr(config, "_commit_hash", None)
    with suppress(OSError, ValueError, AttributeError):
        stored = type(config).from_pretrained(
            base.name_or_path, revision=revision, local_files_only=True
        )
        return bool(stored.get_text_config().vocab_size != config.get_text_config().vocab_size)
    return False


def describe_adapter(tuned: Any, model: nn.Module, saves_embedding: bool) -> dict[str, Any]:
    """Lets PEFT choose and rename the tensors, as it does in `save_pretrained`."""
    import peft

    is_wrapper = isinstance(tuned, peft.PeftModel)
    name = (tuned.active_adapters if is_wrapper else tuned.active_adapters())[0]
    state = tuned.state_dict(keep_vars=True)
    chosen = peft.get_peft_model_state_dict(
        tuned, state, name, save_embedding_layers=saves_embedding
    )
    # A tied parameter is saved under its first name.
    named = (*model.named_parameters(), *model.named_buffers())
    keys = {id(tensor): uncompiled(key) for key, tensor in named}
    config = tuned.peft_config[name].to_dict() | {"inference_mode": True}
    if is_wrapper and config["task_type"] is None:
        kind = type(tuned.get_base_model())
        config["auto_mapping"] = {
            "base_model_class": kind.__name__,
            "parent_library": kind.__module__,
        }
    prefix = "" if is_wrapper else "base_model.model."
    return {
        "config": json.dumps(config, indent=2, default=sorted),
        "tensors": {prefix + uncompiled(key): keys.get(id(one)) for key, one in chosen.items()},
    }
