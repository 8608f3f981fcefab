"""Captures the metrics and completions that TRL logs on one rank, so all ranks can add them."""

import json
from collections import defaultdict, deque
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from .._base.patching import patched

# Where TRL collects what the reward functions log.
PENDING = ("_pending_metrics", "_pending_extra_logs")


@contextmanager
def trl_metrics(trainer: Any) -> Iterator[dict[str, Any]]:
    """Collects what TRL records for one batch, so that all ranks can add it in one order."""
    found: dict[str, Any] = {}
    if not hasattr(trainer, "_total_train_tokens"):
        yield found
        return
    own: dict[str, Any] = {mode: defaultdict(list) for mode in trainer._metrics}
    table: dict[str, Any] = {
        name: defaultdict(list) if isinstance(column, dict) else []
        for name, column in table_of(trainer).items()
    }
    # TRL clears these only if the batch succeeds.
    pending = {name: defaultdict[str, Any](list) for name in PENDING if hasattr(trainer, name)}
    with (
        patched(trainer, _metrics=own, _total_train_tokens=0, **pending),
        patched(trainer, _logs=table) if table else nullcontext(),
    ):
        yield found
        found.update(values=own, tokens=trainer._total_train_tokens, table=dump_table(table))


def add_trl_metrics(trainer: Any, found: dict[str, Any]) -> None:
    if not found:
        return
    trainer._total_train_tokens += found["tokens"]
    # The trainers that generate count their tokens in the trainer's state.
    tokens = trainer._total_train_tokens or trainer.state.num_input_tokens_seen
    for mode, metrics in found["values"].items():
        for name, values in metrics.items():
            trainer._metrics[mode][name] += values
        if "num_tokens" in metrics:
            trainer._metrics[mode]["num_tokens"] = [tokens]
    extend_table(table_of(trainer), json.loads(found["table"]))


def table_of(trainer: Any) -> dict[str, Any]:
    """The columns of `log_completions`. Each keeps as many rows as a generation batch has."""
    return trainer._logs if trainer._options.rollout_batches and trainer.log_completions else {}


def dump_table(table: dict[str, Any]) -> str:
    def plain(value: Any) -> object:
        if hasattr(value, "tolist"):
            return value.tolist()
        return list(value) if isinstance(value, deque) else str(value)

    return json.dumps(table, default=plain)


def extend_table(table: dict[str, Any], rows: dict[str, Any]) -> None:
    for name, column in rows.items():
        if isinstance(column, dict):
            extend_table(table[name], column)
        else:
            table[name].extend(column)
