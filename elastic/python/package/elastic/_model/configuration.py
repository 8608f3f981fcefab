"""Finds what a script has changed in a model's configuration, and the tensors that it then has."""

import copy
import inspect
import json
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from .layout import WRAPPERS, describe_layout
from .state import uncompiled

# Keys that loading and training change, and that a result does not need.
TRAINING_KEYS = re.compile(
    "^_|^output_(attentions|hidden_states|router_logits)|dtype|(bos|eos|pad)_token_id|use_cache"
    "|quantization|dropout|drop$|drop_path|transformers_version|architectures|pretraining_tp"
    "|loss_coef"
)


def describe_configuration(
    base: Any, source: str, revision: str | None, keys: dict[int, str]
) -> dict[str, Any]:
    """`keys` has the checkpoint's name of each tensor, by `id`."""
    from transformers.utils.hub import cached_file

    options: Any = {"revision": revision, "local_files_only": True}
    try:
        old = type(base.config).from_pretrained(source, **options)
        stored = json.loads(Path(cached_file(source, "config.json", **options) or "").read_bytes())
    except (OSError, ValueError):
        # It is in a `cache_dir` of the script, or the model has no source.
        old, stored = copy.deepcopy(base.config), None
        old.get_text_config().use_cache = True
    with torch.random.fork_rng(devices=[]):
        new = job_config(base, old)
        changed = [key for _, key, _ in differences(old, new)]
        if "Classification" in (kind := type(base).__name__) and old.architectures != [kind]:
            # Such a head reads the last token that is no padding.
            new.architectures, new.pad_token_id = [kind], base.config.pad_token_id
            changed.append("architectures")
        description: dict[str, Any] = {"changed": changed}
        if changed or stored is None:
            is_broken = changed and can_describe(base, old) and not can_describe(base, new)
            description["config"] = {} if is_broken else as_json(new, stored or {})
        # A script's own class may take other arguments. Its tensors are then matched by name.
        with suppress(Exception), torch.device("meta"):
            before = build(base, old)
            after = build(base, new) if changed else before
            description |= describe_layout(base, before, after, keys)
    return description


def as_json(config: Any, stored: dict[str, Any]) -> Any:
    """The result's `config.json`, given the source's. It is empty if JSON cannot hold a value."""
    with suppress(TypeError, ValueError):
        own = json.loads(config.to_json_string())
        if "text_config" in stored and config.get_text_config() is config:
            # The script has loaded only the text model.
            own = stored | {"text_config": own}
        return json.loads(json.dumps(own, allow_nan=False))
    return {}


def differences(config: Any, other: Any) -> list[tuple[Any, str, Any]]:
    """Each key that differs: the part of `config` that has it, its name, and its other value."""
    found = []
    for key, value in vars(other).items():
        own = vars(config).get(key)
        if hasattr(own, "to_dict") and hasattr(value, "to_dict") and not TRAINING_KEYS.search(key):
            found += differences(own, value)
        elif own != value and not TRAINING_KEYS.search(key):
            found.append((config, key, value))
    return found


def build(base: Any, config: Any) -> Any:
    return type(base)(copy.deepcopy(config))


def can_describe(base: Any, config: Any) -> bool:
    """Whether transformers would load a result with this configuration, and attend as `base` does.

    A key that is set late can change the masks and leave the layers as they were."""
    with suppress(Exception), WithoutWeights():
        built = constants(build(base, type(config).from_dict(config.to_dict())))
        flags = [it for it in constants(base).items() if it[0].endswith(".is_causal")]
        return all(built.get(name, flag) == flag for name, flag in flags)
    return False


def job_config(base: Any, old: Any) -> Any:
    """`old` with the script's changes. A key such as `rms_norm_eps` has no effect if it is set
    after the layers were built, and then keeps its value."""
    config = copy.deepcopy(old)
    changes = [
        (part, key, vars(part).get(key), new) for part, key, new in differences(config, base.config)
    ]
    for part, key, _, new in changes:
        vars(part)[key] = copy.deepcopy(new)
    for part, key, source_value, new in changes:
        # The old value may not fit the other keys.
        with suppress(Exception), WithoutWeights():
            changed = constants(build(base, config))
            vars(part)[key] = source_value
            if is_built_like(base, constants(build(base, config)), changed, key):
                continue
        vars(part)[key] = copy.deepcopy(new)
    text = config.get_text_config()
    for key, kinds in vars(text).items():
        # `from_pretrained(num_hidden_layers=N)` leaves these lists too long for a config.json.
        if key.endswith("layer_types") and isinstance(kinds, list):
            vars(text)[key] = kinds[: getattr(text, "num_hidden_layers", None)]
    return config


class WithoutWeights(TorchFunctionMode):
    """Unlike the meta device, this leaves the values of computed buffers, such as RoPE's."""

    def __torch_function__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_weight = func in (torch.empty, torch.zeros, torch.ones, torch.randn, torch.rand)
        return func(*args, **(kwargs or {}) | ({"device": "meta"} if is_weight else {}))


def constants(model: Any) -> dict[str, Any]:
    """What the layers take from the configuration as they are built."""
    found: dict[str, Any] = {}
    for name, module in model.named_modules():
        name = WRAPPERS.sub("", uncompiled(f"{name}."))
        found[name] = type(module).__name__, [n for n, _ in module.named_parameters(recurse=False)]
        for key, value in (vars(module) | module._buffers).items():
            is_rope = key.endswith("inv_freq") and value is not None
            if type(value) is float or is_rope and not value.is_meta:
                found[name + key] = torch.as_tensor(value).cpu().float()
            elif type(value) in (int, bool, str, type(None)):
                found[name + key] = value
    return found


def is_built_like(base: Any, undone: dict[str, Any], changed: dict[str, Any], key: str) -> bool:
    """Whether `base` has the constants of the source's value of `key`, and not the changed ones."""
    live = constants(base)
    names = live.keys() & changed.keys() & undone.keys()
    gaps = {it: (distance(live[it], undone[it]), distance(live[it], changed[it])) for it in names}
    closer = [name for name, (old, new) in gaps.items() if old < new]
    if not any(torch.is_tensor(live[name]) for name in closer) and is_read_in_forward(base, key):
        return False
    return bool(closer) and all(old <= new for old, new in gaps.values())


def distance(first: Any, second: Any) -> float:
    """A script may have rounded a model's buffers to 16 bits."""
    if not (torch.is_tensor(first) and torch.is_tensor(second)):
        return 0.0 if type(first) is type(second) and first == second else torch.inf
    return float((first - second).norm()) if first.shape == second.shape else torch.inf


def is_read_in_forward(base: Any, key: str) -> bool:
    """Attention keeps a copy of `sliding_window`, for example, but its mask reads the key anew."""
    masks = sys.modules.get("transformers.masking_utils")
    return bool(
        re.search(rf"self\.config\.{key}\b", inspect.getsource(sys.modules[type(base).__module__]))
        or (masks and re.search(rf'config(\.|, "){key}\b', inspect.getsource(masks)))
    )
