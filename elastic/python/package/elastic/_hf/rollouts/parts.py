"""Splits generation, scoring and rewards by rows into parts that the ranks share (RL-1, RL-2)."""

import inspect
import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partialmethod
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from _elastic import native

from ..._base.patching import patched
from ..._base.source import names_in
from ..._process import device, reseed
from ..._state.nodes import MAX_VALUE_BYTES
from ..._state.reports import Reason
from ..._state.tracker import Tracker
from ..._state.walk import Walk
from ..._training.loop import Abandoned, Loop
from ..trl_logs import add_trl_metrics, dump_table, trl_metrics
from .support import GENERATE, IMAGES, REWARD, SCORE, signature_of, unsupported


class Call:
    """A call of one of the trainer's methods, which can be made for some of its rows."""

    def __init__(self, name: str, method: Callable[..., Any], args: Any, kwargs: Any) -> None:
        self.name = name
        self.method = method
        self.args = args
        self.kwargs = kwargs
        parameters = signature_of(type(args[0]), name).parameters
        self.named = dict(zip(parameters, args, strict=False)) | kwargs
        batch = (one for one in self.named.values() if isinstance(one, list | Tensor))
        self.rows = len(next(batch))

    def run(self, rows: slice) -> Any:
        def cut(value: Any) -> Any:
            if isinstance(value, dict):
                return {key: cut(item) for key, item in value.items()}
            if not isinstance(value, list | Tensor):
                return value
            if len(value) != self.rows:
                raise unsupported(f"an argument of {self.name} does not have one entry a row")
            return value[rows]

        return self.method(*map(cut, self.args), **cut(self.kwargs))

    def join(self, results: list[Any]) -> Any:
        first = results[0]
        if first is None:
            return None
        if isinstance(first, tuple):
            return tuple(self.join(list(column)) for column in zip(*results, strict=True))
        has_rows = isinstance(first, list) or (isinstance(first, Tensor) and first.ndim > 0)
        if not has_rows or sum(map(len, results)) != self.rows:
            raise unsupported(f"a result of {self.name} does not have one entry a row")
        if isinstance(first, Tensor):
            return torch.cat(results).to(device())
        return [row for result in results for row in result]


class Parts:
    def __init__(self, trainer: Any, loop: Loop, count: int, seed: tuple[object, ...]) -> None:
        self.trainer = trainer
        self.loop = loop
        self.count = count
        self.seed = seed
        self.called: list[str] = []

    @contextmanager
    def dividing(self) -> Iterator[None]:
        handlers = {GENERATE: self.generate, SCORE: self.score, REWARD: self.reward}
        names = [name for name in handlers if hasattr(self.trainer, name)]

        def intercept(trainer: Any, name: str, method: Any, /, *args: Any, **kwargs: Any) -> Any:
            if self.loop.is_alone:
                return method(trainer, *args, **kwargs)
            self.called.append(name)
            return handlers[name](Call(name, method, (trainer, *args), kwargs))

        with ExitStack() as patches:
            for name in names:
                owner = owner_of(type(self.trainer), name)
                method = partialmethod(intercept, name, vars(owner)[name])
                patches.enter_context(patched(owner, **{name: method}))
            yield
        # If a method was bypassed, each rank made its own completions or rewards, which may differ.
        for name in sorted(set(names) - {SCORE, *self.called}):
            raise unsupported(f"the trainer has made a batch without calling {name}")

    def generate(self, call: Call) -> Any:
        if call.named.get("images") is not None:
            raise ValueError(f"elastic.hf cannot honor {IMAGES}")
        bounds = [index * call.rows // self.count for index in range(self.count + 1)]
        return call.join(self.divide("generation", watched(self.loop)(call.run), bounds))

    def score(self, call: Call) -> Any:
        bounds = [*range(0, call.rows, call.named.get("batch_size") or call.rows), call.rows]
        return call.join(self.divide("scoring", watched(self.loop)(call.run), bounds))

    def reward(self, call: Call) -> Any:
        trainer = self.trainer

        def compute(rows: slice) -> object:
            return call.run(rows), trainer._pending_metrics, dump_table(trainer._pending_extra_logs)

        # A reward function may compare the completions of a prompt, so groups stay whole.
        size = trainer.num_generations
        groups = call.rows // size
        bounds = [index * groups // self.count * size for index in range(self.count)]
        functions = {f"reward_funcs[{at}]": one for at, one in enumerate(trainer.reward_funcs)}
        with checking(self.loop.tracker, functions):
            results = self.divide("rewards", compute, [*bounds, call.rows])
        tables = [json.loads(table) for _, _, table in results]
        names = set().union(*tables)
        for (rewards, metrics, _), table in zip(results, tables, strict=True):
            for name, values in metrics.items():
                trainer._pending_metrics[name] += values
            for name in names:
                trainer._pending_extra_logs[name] += table.get(name, [None] * len(rewards))
        return call.join([rewards for rewards, _, _ in results])

    def divide(self, purpose: str, compute: Callable[[slice], Any], bounds: list[int]) -> list[Any]:
        """Shares the row ranges between `bounds` among the ranks. Each gets all results."""
        parts = [slice(start, end) for start, end in pairwise(bounds) if start < end]
        seed = (*self.seed, len(self.called))

        def part(index: int) -> object:
            reseed(*seed, index)
            with self.loop.script.isolation.restoring(), trl_metrics(self.trainer) as logged:
                result = compute(parts[index])
            return result, logged

        results = []
        for result, logged in self.loop.distribute(purpose, part, len(parts), has_long_parts=True):
            add_trl_metrics(self.trainer, logged)
            results.append(result)
        # TRL shuffles the batch next.
        reseed(*seed, "joined")
        return results


@contextmanager
def watched(loop: Loop) -> Iterator[None]:
    """Reports each forward pass to the hang detector, and ends an abandoned rollout early."""

    def before_pass(*_: object) -> None:
        native.report_progress()
        if loop.is_abandoned:
            raise Abandoned

    model: Any = loop.script.model
    with model.get_input_embeddings().register_forward_pre_hook(before_pass):
        native.expect_progress(True)
        try:
            yield
        finally:
            native.expect_progress(False)


@contextmanager
def checking(tracker: Tracker, roots: dict[str, object]) -> Iterator[None]:
    """Warns of changes under `roots` in a part of a rollout that only some ranks run."""
    roots = {name: one for name, one in roots.items() if id(one) not in tracker.bounds.excluded}
    before = Walk(roots, tracker.bounds, None, MAX_VALUE_BYTES)
    yield
    after = Walk(roots, tracker.bounds, before, MAX_VALUE_BYTES)
    for change in after.changes_since(before):
        if tracker.is_unshared(change, after, before.time):
            tracker.reports.add(Reason.UNSHARED, after, change.path)


def owner_of(kind: type, name: str) -> type:
    """The class whose method does the work. An override that wraps it sees the whole batch."""
    *subclasses, base = [one for one in kind.__mro__ if name in vars(one)]
    for subclass in subclasses:
        code = getattr(inspect.unwrap(vars(subclass)[name]), "__code__", None)
        if name not in names_in(code):
            return subclass
    return base
