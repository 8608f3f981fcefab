"""Splits evaluation batches among the ranks. Each replays all results through `Trainer`'s loop."""

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Any

import torch
from transformers.trainer_pt_utils import find_batch_size

from .._base.patching import patched
from .._data.batches import fetch, to_device
from .._data.sampled import is_indexed, list_batches, seed_sampler
from .._process import device
from .rollouts.data import seed_as_stock
from .rollouts.parts import watched
from .rollouts.support import GENERATE
from .trl_logs import add_trl_metrics, table_of, trl_metrics

if TYPE_CHECKING:
    from .training import Training


class Replay:
    """A data loader whose batches come with their predictions."""

    def __init__(self, trainer: Any, loader: Any, results: Iterator[Any], count: int) -> None:
        self.trainer, self.loader, self.results, self.count = trainer, loader, results, count
        self.dataset, self.is_open = loader.dataset, False

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[Any]:
        self.trainer.callback_handler.eval_dataloader = self.loader
        if hasattr(self.loader, "gradient_state"):
            # Register the loader, so that Accelerate knows the last batch and its size.
            self.loader.begin()
            self.is_open = True
        deferred = []
        for index, (inputs, outputs, trl_logs) in enumerate(self.results):
            self.loader.end_of_dataloader = index == self.count - 1
            self.outputs = to_device(outputs, device())
            if table_of(self.trainer):
                # Add these last: a rank that becomes the main one restores its completions table.
                deferred.append(trl_logs)
            else:
                add_trl_metrics(self.trainer, trl_logs)
            yield to_device(inputs, device())
        for trl_logs in deferred:
            add_trl_metrics(self.trainer, trl_logs)
        self.close()

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self.loader.end()


def run(
    training: "Training",
    stock: Callable[..., Any],
    loader: Any,
    description: str,
    prediction_loss_only: bool | None = None,
    ignore_keys: list[str] | None = None,
    metric_key_prefix: str = "eval",
) -> Any:
    trainer, arguments = training.trainer, (prediction_loss_only, ignore_keys, metric_key_prefix)
    prediction_step, preprocess = trainer.prediction_step, trainer.preprocess_logits_for_metrics
    if prediction_loss_only is None:
        prediction_loss_only = trainer.args.prediction_loss_only

    def predict(model: Any, inputs: Any, *_: object, **__: object) -> Any:
        if not is_indexed(loader):
            # A stop or a recovery need not wait for the end of the stream.
            training.loop.await_mesh()
        with training.script.evaluating():
            return prediction_step(model, inputs, prediction_loss_only, ignore_keys=ignore_keys)

    if not is_indexed(loader):
        with patched(trainer, prediction_step=predict):
            return stock(loader, description, *arguments)
    generates = training.rollouts is not None
    hooks = {}
    if training.rollouts:
        training.rollouts.drop_outdated_table()
        hooks[GENERATE] = watched(training.loop)(getattr(trainer, GENERATE))
        seed_as_stock(loader, 0)  # This gives the order of TRL's first epoch.
    else:
        seed_sampler(loader, "evaluation")
    listing = list_batches(loader)

    def compute(index: int) -> object:
        rows = fetch(loader.dataset, listing.batch(index))
        inputs = to_device(loader.collate_fn(rows), device())
        size = find_batch_size(inputs)  # type: ignore[no-untyped-call]
        with trl_metrics(trainer) as trl_logs, patched(trainer, **hooks):
            loss, logits, labels = predict(trainer.model, inputs)
        if logits is not None and preprocess is not None:
            logits = preprocess(logits, labels)
        if "inputs" not in trainer.args.include_for_metrics:
            # The loop needs only the batch size, so the other ranks get an empty tensor.
            inputs = {"size": torch.empty(size or 0, 0)}
        return inputs, (loss, logits, labels), trl_logs

    count = len(listing.starts) - 1
    purpose = f"{description.lower()} of {count} batches"
    results = training.loop.distribute(purpose, compute, count, has_long_parts=generates)
    with closing(Replay(trainer, loader, results, count)) as replay:
        with patched(
            trainer,
            prediction_step=lambda *_, **__: replay.outputs,
            preprocess_logits_for_metrics=None,
        ):
            output = stock(replay, description, *arguments)
    if training.rollouts:
        training.rollouts.after_evaluation()
    # If the main rank has died meanwhile, the next one logs the metrics.
    training.loop.gather(f"the end of {description.lower()}")
    return output
