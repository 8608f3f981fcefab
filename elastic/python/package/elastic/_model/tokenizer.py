"""Describes a script's tokenizer and stop tokens, so that its exports have them."""

import gc
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import nn

from .description import find


def describe_tokenizer(
    model: nn.Module, described: dict[str, Any], given: Any = None, has_examples: bool = False
) -> dict[str, Any]:
    """The further fields of a model's description. `read_examples` describes its own template."""
    _, base = find(model, "transformers.modeling_utils", "PreTrainedModel")
    stops = getattr(getattr(base, "generation_config", None), "eos_token_id", None)
    stops = [stops] if isinstance(stops, int) else stops or []
    found: dict[str, Any] = {"tokenizer": None, "stop_tokens": [int(it) for it in stops if it >= 0]}
    with suppress(Exception):  # A script may have no tokenizer, or pass any object as one.
        own = only_tokenizer(base.name_or_path) if given is None else given
        wanted = signature(own, has_examples)
        with suppress(Exception):  # The source may have no tokenizer, or one of another class.
            options = {"revision": described["revision"], "local_files_only": True}
            stored = type(own).from_pretrained(described["source"], **options)
            if signature(stored, has_examples) == wanted:
                return found | {"tokenizer": {}}
        found["has_own_tokens"] = True
        found |= {"tokenizer": files_of(own), "has_own_tokens": False}
    return found


def only_tokenizer(model_name: str) -> Any:
    """The tokenizer in this process, or else the model's among several. Raises if that is open."""
    kind = sys.modules["transformers.tokenization_utils_base"].PreTrainedTokenizerBase
    # `isinstance` would wake up lazy objects.
    alive = [it for it in gc.get_objects() if issubclass(type(it), kind)]
    first, *others = [it for it in alive if it.name_or_path == model_name] or alive
    if any(signature(it, False) != signature(first, False) for it in others):
        raise LookupError
    return first


def signature(processor: Any, has_examples: bool) -> list[object]:
    """What decides the tokens of a prompt, and the end of an answer."""
    tokenizer = getattr(processor, "tokenizer", processor)
    tokens = [tokenizer.get_vocab(), tokenizer.eos_token, tokenizer.num_special_tokens_to_add()]
    formats = [tokenizer.special_tokens_map, tokenizer.chat_template, processor.chat_template]
    return tokens if has_examples else tokens + formats


def files_of(processor: Any) -> dict[str, str]:
    """Raises if the tokenizer needs a file that is no text."""
    with tempfile.TemporaryDirectory() as folder:
        processor.save_pretrained(folder)
        paths = [path for path in sorted(Path(folder).rglob("*")) if path.is_file()]
        if Path(folder, "tokenizer.json") in paths:
            paths = [path for path in paths if path.suffix != ".model"]
        return {str(path.relative_to(folder)): path.read_bytes().decode() for path in paths}
