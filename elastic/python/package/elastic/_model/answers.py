"""Has a fine-tuned model answer some held-out prompts, for the job's report.

The fields are those of `Answer` in the crate `job-types`.
"""

import json
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from _elastic import launch, results

from .._chats import collated, replace
from .._examples import evenly_spaced
from .._hf.tiled_loss import NO_LABEL, POSITIONS
from .._process import device
from .._sharding.trained import move_whole

FILE = "answers.json"
PROMPTS = 3
# An answer is cut at these limits, and soon after the length of the one in the data.
MAX_TOKENS, MAX_SECONDS, EXTRA_TOKENS = 64, 3.0, 16
CUT = " [cut off]"

# A model's inputs up to the first answer, and the tokens of that answer.
Question = tuple[dict[str, torch.Tensor], list[int]]


def record(run: launch.Launch, trainer: Any, tokenizer: Any, load: Callable[[], Any]) -> None:
    """`load` gives the model as it was before training."""
    model, held_out = trainer.model, trainer.eval_dataset
    chosen = evenly_spaced(range(len(held_out)), min(PROMPTS, len(held_out)))
    questions = [*filter(None, (question(collated(trainer, held_out[at])) for at in chosen))]
    if not questions:
        return
    after = answer_all(model, tokenizer, questions)
    if hasattr(model, "disable_adapter"):
        with model.disable_adapter():
            before = answer_all(model, tokenizer, questions)
    else:
        model.cpu()
        before = answer_all(getattr(trainer, "ref_model", None) or load(), tokenizer, questions)
    answers = [
        {
            "prompt": tokenizer.decode(inputs["input_ids"][0]),
            "expected": tokenizer.decode(expected),
            "before": old,
            "after": new,
        }
        for (inputs, expected), old, new in zip(questions, before, after, strict=True)
    ]
    # Not with the weights, which may be published: the prompts are the user's data.
    if folder := run.checkpoint_folder():
        return replace(folder / FILE, json.dumps(answers))
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch, FILE).write_text(json.dumps(answers))
        results.transfer(run, scratch, run["checkpoint.folder"], "answers")


def question(batch: dict[str, Any]) -> Question | None:
    batch.pop(POSITIONS, None)
    labels = batch.pop("labels")
    is_answer = (labels[0] != NO_LABEL).tolist()
    # Plain text has no prompt.
    if True not in is_answer or (start := is_answer.index(True)) < 2:
        return None
    end = (*is_answer, False).index(False, start)
    inputs = {name: it[:, :start] if it.shape == labels.shape else it for name, it in batch.items()}
    return inputs, labels[0, start:end].tolist()


def answer_all(model: Any, tokenizer: Any, questions: list[Question]) -> list[str]:
    if device().type == "cuda":
        move_whole([model], device())
    model.eval()
    special = {index for index, it in tokenizer.added_tokens_decoder.items() if it.special}
    answers = []
    for inputs, expected in questions:
        # A base model's own stop tokens may lack the one that ends an answer of this chat template.
        ends = [tokenizer.eos_token_id, *[it for it in expected if it in special][-1:]]
        output = model.generate(
            **{name: tensor.to(device()) for name, tensor in inputs.items()},
            max_new_tokens=min(MAX_TOKENS, 2 * len(expected) + EXTRA_TOKENS),
            max_time=MAX_SECONDS,
            do_sample=False,
            use_cache=True,
            eos_token_id=ends,
            pad_token_id=tokenizer.pad_token_id,
        )
        new = output[0, inputs["input_ids"].size(1) :].tolist()
        is_whole = new[-1] in ends
        answers.append(tokenizer.decode(new[:-1]) if is_whole else tokenizer.decode(new) + CUT)
    return answers
