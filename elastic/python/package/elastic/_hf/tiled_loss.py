"""Makes a `Trainer` compute its loss in tiles, and decides whether a job does.

The process that describes the job decides, and `identity.py` records that as a fact. Workers only
follow the fact, so all ranks round alike, whatever their nodes' arguments.
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from _elastic import launch

from .._base.patching import patched
from .._model.logit_transform import Transform, Unsupported, apply_transform, find_transform
from .._model.tiles import tile_size, tiled_cross_entropy, trained_parameters
from .._model.token_rows import splice_rows
from .._process import warn
from .._training.identity import TILED_LOSS, WITH_ROWS

# The entry of a batch that lists the positions whose next token has a label, over all its rows.
POSITIONS = "labelled_positions"
NO_LABEL = -100
WITHOUT_TILES = "Pass --tiled_loss false to the script, or enable=False to tile_loss"


def tile_loss(trainer: Any, enable: bool | None) -> None:
    if trainer.compute_loss_func is None:
        raise ValueError("tile_loss needs a trainer with a compute_loss_func. Remove the call")
    trainer.compute_loss_func = with_cross_entropy(trainer.compute_loss_func)
    run = launch.current
    recorded = None
    if run and run.stored and (run.worker or run.stored.has_trained):
        recorded = run.stored.facts.get(TILED_LOSS)
        enable = bool(recorded) if run.worker or enable is None else enable
    if enable is False:
        return
    try:
        if trainer.args.fp16:
            raise Unsupported("float16 needs its loss scale before any gradient is computed")
        transform = find_transform(trainer.model)
    except Unsupported as reason:
        if recorded:
            raise ValueError(
                f"the job computes its loss in tiles, but here this model cannot: {reason}. "
                "Install the job's version of transformers, or restart it with sft.tiled_loss "
                "(a script's --tiled_loss) set to false"
            ) from reason
        warn(f"this model's loss holds the logits of all tokens, which takes more memory: {reason}")
        return
    splices_rows = splice_rows(trainer.model)
    if splices_rows and recorded not in (None, WITH_ROWS):
        warn("this job began with PEFT's copies of its token rows, so it now rounds differently")
    if run:
        run.tiles_loss, run.splices_rows = True, splices_rows
    install(trainer, transform)


def with_cross_entropy(own_loss: Callable[..., Any]) -> Callable[..., Any]:
    """Gives a script's loss `outputs.loss` without tiles too, so that it needs no second branch."""
    from transformers.loss.loss_utils import ForCausalLMLoss

    # The script's variables are then still found through its own function.
    @functools.wraps(own_loss)
    def loss(outputs: Any, labels: Tensor, num_items_in_batch: Any = None) -> Any:
        if (logits := outputs.logits) is not None:
            outputs["loss"] = ForCausalLMLoss(logits, labels, logits.size(-1), num_items_in_batch)
        try:
            return own_loss(outputs, labels, num_items_in_batch=num_items_in_batch)
        except (AttributeError, TypeError) as error:
            if logits is None and "NoneType" in str(error):
                raise ValueError(f"a tiled loss has no logits. {WITHOUT_TILES}") from error
            raise

    return loss


@dataclass
class Collator:
    """Adds `POSITIONS` on the host. Finding them on a GPU would wait for it."""

    own: Callable[[Any], Any]

    def __call__(self, examples: Any) -> Any:
        batch = self.own(examples)
        if batch.get("labels") is not None:
            is_followed = batch["labels"].roll(-1, 1) != NO_LABEL
            is_followed[:, -1] = False
            batch[POSITIONS] = is_followed.flatten().nonzero().flatten()
        return batch


def install(trainer: Any, transform: Transform) -> None:
    stock_loss, stock_prediction = trainer.compute_loss, trainer.prediction_step
    head = trainer.model.get_output_embeddings()
    vocabulary = trainer.model.config.get_text_config().vocab_size

    def compute_loss(
        model: Any, inputs: Any, return_outputs: bool = False, num_items_in_batch: Any = None
    ) -> Any:
        if POSITIONS not in inputs:
            return stock_loss(model, inputs, return_outputs, num_items_in_batch)
        inputs = dict(inputs)
        positions = inputs.pop(POSITIONS)
        labels = inputs["labels"]
        targets = labels.flatten()[positions + 1]
        size = tile_size(head, vocabulary, labels.numel())
        divisor = len(positions) if num_items_in_batch is None else num_items_in_batch
        stock_head, own_loss = head.forward, trainer.compute_loss_func
        losses = []

        # In the head's place, the tiles run under the model's autocast, and with gathered weights.
        def tiled_head(hidden: Tensor) -> Tensor:
            if hidden.shape[:-1] != labels.shape:
                raise ValueError(
                    f"the model's head gets {tuple(hidden.shape[:-1])} tokens, but the labels are "
                    f"{tuple(labels.shape)}. {WITHOUT_TILES}"
                )
            loss = tiled_cross_entropy(
                lambda rows: apply_transform(transform, stock_head(rows)),
                trained_parameters(head),
                hidden.flatten(0, 1).index_select(0, positions),
                targets,
                divisor,
                size,
            )
            losses.append(loss)
            return hidden.new_empty(len(hidden), 0, vocabulary)

        def finish(outputs: Any, *args: Any, **kwargs: Any) -> Any:
            outputs["logits"], outputs["loss"] = None, losses.pop()
            return own_loss(outputs, *args, **kwargs)

        with patched(head, forward=tiled_head), patched(trainer, compute_loss_func=finish):
            return stock_loss(model, inputs, return_outputs, num_items_in_batch)

    def prediction_step(model: Any, inputs: Any, prediction_loss_only: bool, **kwargs: Any) -> Any:
        if not prediction_loss_only:
            # `predict` and `compute_metrics` need the logits.
            inputs = {name: value for name, value in inputs.items() if name != POSITIONS}
        return stock_prediction(model, inputs, prediction_loss_only, **kwargs)

    trainer.data_collator = Collator(trainer.data_collator)
    trainer.compute_loss, trainer.prediction_step = compute_loss, prediction_step
