"""Finds what a script has changed in a model's configuration, and the tensors that it then has."""

import copy
import json
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from .layout import describe_layout

# Keys that loading and training change, and that a result does not need.
TRAINING_KEYS = re.compile(
    "^_|^output_(attentions|hidden_states|router_logits)|dtype|(bos|eos|pad)_token_id|use_cache"
    "|quantization|dropout|drop$|drop_path|transformers_version|architectures"
)


def describe_configuration(
    base: Any, source: str, revision: str | None, keys: dict[int, str]
) -> dict[str, Any]:
    """`keys` has the checkpoint's name of each tensor, by `id`."""
    from transformers.utils.hub import cached_file

    description: dict[str, Any] = {}
    # The source may have no configuration, and a script's own class may take other arguments.
    with suppress(Exception), torch.random.fork_rng(devices=[]):
        options: Any = {"revision": revision, "local_files_only": True}
        old = type(base.config).from_pretrained(source, **options)
        new = copy.deepcopy(old)
        changes = differences(new, base.config)
        description["changed"] = [key for _, key, _ in changes]
        for config, key, value in changes:
            vars(config)[key] = copy.deepcopy(value)
        if changes:
            undo_idle_changes(base, new, differences(new, old))
        description["changed"] = [key for _, key, _ in differences(new, old)]
        with torch.device("meta"):
            before = build(base, old)
            after = build(base, new) if description["changed"] else before
        description |= describe_layout(base, before, after, keys)
        if description["changed"]:
            file = Path(cached_file(source, "config.json", **options) or "")
            stored, own = json.loads(file.read_bytes()), json.loads(new.to_json_string())
            if "text_config" in stored and new.get_text_config() is new:
                # The script has loaded only the text model.
                own = stored | {"text_config": own}
            # Python's `Infinity` would make the whole description invalid.
            description["configs"] = json.loads(json.dumps([stored, own], allow_nan=False))
    return description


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


def constants(model: Any) -> dict[str, torch.Tensor]:
    """The real numbers that layers compute from the configuration as they are built."""
    found = {}
    for name, module in model.named_modules():
        for key, value in (vars(module) | module._buffers).items():
            if type(value) is float or (key.endswith("inv_freq") and value is not None):
                found[f"{name}.{key}"] = torch.as_tensor(value).cpu().float()
    return found


def undo_idle_changes(base: Any, config: Any, old_values: list[tuple[Any, str, Any]]) -> None:
    """A key such as `rms_norm_eps` has no effect if it is set after the layers were built."""
    from accelerate import init_empty_weights

    def distance(first: torch.Tensor, second: torch.Tensor) -> float:
        return float((first - second).norm()) if first.shape == second.shape else torch.inf

    live = constants(base)
    with init_empty_weights():
        changed = constants(build(base, config))
        for part, key, old in old_values:
            new, vars(part)[key], is_idle = vars(part)[key], old, False
            with suppress(Exception):  # The old value may not fit the other keys.
                undone = constants(build(base, config))
                names = live.keys() & changed.keys() & undone.keys()
                gaps = [
                    (distance(live[it], undone[it]), distance(live[it], changed[it]))
                    for it in names
                ]
                is_idle = any(a < b for a, b in gaps) and all(a <= b for a, b in gaps)
            vars(part)[key] = old if is_idle else new
