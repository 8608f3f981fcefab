"""Describes a model of transformers or PEFT, so that `elastic ckpt` can export its checkpoints.

`Description` in the crate `script-export` documents the fields.
"""

import json
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from .configuration import describe_configuration
from .state import uncompiled

# The attribute in which `Pretrained.load` leaves a model's commit.
REVISION = "_elastic_revision"


def find(model: nn.Module, module: str, kind: str) -> tuple[str, Any]:
    """The outermost submodule of a library's class, and the prefix of its tensors' names."""
    wanted = getattr(sys.modules.get(module), kind, ())
    found = (pair for pair in model.named_modules() if isinstance(pair[1], wanted))
    path, inner = next(found, ("", None))
    return uncompiled(f"{path}.") if path else "", inner


def describe(model: nn.Module, trained: Iterable[Tensor], folder: str = "") -> dict[str, Any]:
    """Empty for other models. A `folder` has the weights that replace the model's."""
    prefix, base = find(model, "transformers.modeling_utils", "PreTrainedModel")
    _, wrapper = find(model, "peft.peft_model", "PeftModel")
    names: dict[Tensor, list[str]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        names.setdefault(parameter, []).append(uncompiled(name))
    trained, description = set(trained), dict[str, Any]()
    if base is not None:
        is_local = os.path.isdir(source := folder or str(base.name_or_path or ""))
        description["source"] = os.path.abspath(source) if is_local else source or None
        description["revision"] = revision = None if folder else revision_of(base)
        description |= describe_configuration(base, source, revision, keys_of(model))
    if wrapper is not None or getattr(base, "peft_config", None):
        tuned = base if wrapper is None else wrapper
        adapter = describe_adapter(tuned, model, "vocab_size" in description.get("changed", ()))
        unsaved = {names[parameter][0] for parameter in trained} - {*adapter["tensors"].values()}
        for other in active_adapters(tuned)[1:]:
            unsaved |= {name for name, *_ in names.values() if f".{other}." in name}
        description["adapter"] = adapter | {"unsaved": sorted(unsaved)}
    elif base is not None:
        # A wrapper's further names for the model's modules tie nothing.
        own = {
            p: [name.removeprefix(prefix) for name in all_ if name.startswith(prefix)] or all_
            for p, all_ in names.items()
        }
        description["prefix"] = prefix
        description["frozen"] = [n for p, all_ in own.items() if p not in trained for n in all_]
        description["tied"] = [n for p, all_ in own.items() if p in trained for n in all_[1:]]
    return description


def revision_of(base: Any) -> str | None:
    """The commit of a hub model. transformers does not always keep it, but its cache has it."""
    from huggingface_hub.constants import HF_HUB_CACHE

    name = str(base.name_or_path or "")
    if os.path.isdir(name):
        return None
    known = [getattr(base, REVISION, None), getattr(base.config, "_commit_hash", None)]
    known += [config.revision for config in getattr(base, "peft_config", {}).values()]
    cached = Path(HF_HUB_CACHE, f"models--{name.replace('/', '--')}")
    with suppress(OSError):
        commits = {path.parent.name for path in cached.glob("snapshots/*/*.safetensors")}
        known += commits if len(commits) == 1 else [(cached / "refs/main").read_text()]
    return next(map(str, filter(None, known)), None)


def active_adapters(tuned: Any) -> list[str]:
    active = tuned.active_adapters
    return list(active() if callable(active) else active)


def samples(model: nn.Module, trained: Iterable[Tensor]) -> dict[str, list[float]]:
    """The first values of the frozen weights, by their names in a model without adapters."""
    _, base = find(model, "transformers.modeling_utils", "PreTrainedModel")
    trained, found = set(trained), {}
    for name, weight in base.named_parameters() if base is not None else ():
        # transformers may transpose stacked experts as it loads them.
        is_plain = type(weight) is nn.Parameter and weight.is_floating_point() and weight.ndim < 3
        if is_plain and weight not in trained and not weight.is_meta and weight.numel():
            values = weight.data.reshape(-1)[:8].float().nan_to_num()
            found[uncompiled(name).replace(".base_layer.", ".")] = values.tolist()
    return found


def keys_of(model: nn.Module) -> dict[int, str]:
    """The names in a checkpoint, by `id`. A tied parameter is saved under its first name."""
    named = (*model.named_parameters(), *model.named_buffers())
    return {id(tensor): uncompiled(key) for key, tensor in named}


def describe_adapter(tuned: Any, model: nn.Module, saves_embedding: bool) -> dict[str, Any]:
    """Lets PEFT choose and rename the tensors, as it does in `save_pretrained`."""
    import peft

    is_wrapper = isinstance(tuned, peft.PeftModel)
    name = active_adapters(tuned)[0]
    state = tuned.state_dict(keep_vars=True)
    chosen = peft.get_peft_model_state_dict(
        tuned, state, name, save_embedding_layers=saves_embedding
    )
    if "prompt_embeddings" in chosen:
        # PEFT saves the prompt encoder's output. That of a mere embedding is its weight.
        weight, *others = tuned.prompt_encoder[name].parameters()
        if not others and weight.shape == chosen["prompt_embeddings"].shape:
            chosen["prompt_embeddings"] = weight
    keys = keys_of(model)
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
