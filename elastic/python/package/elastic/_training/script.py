"""`Script`, the object that Rust trains: the user's model, data, loss and callbacks.

Its subclasses `Replica` and `Sharded` add the gradients. `_calls.py` lists what Rust calls, and a
`stage_*` call delivers what all ranks have contributed. A trial pass (step 0) updates nothing. The
canary is a digest that must be equal on all workers. Three helpers keep the ranks' states equal:

- `isolation` undoes a pass's changes to the modules' attributes and buffers.
- `trainable.check` raises if the script has changed which parameters train.
- `tracker` watches "slots": the script's variables, attributes and items. `look` takes a baseline,
  and `record` saves the changes since then as training state. `check` is a `record` after code
  that only some ranks run: it warns of changes, and saves none unless `keeps_numbers` is set.
"""

import ast
import json
import logging
import os
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn

from _elastic import console as streams
from _elastic import launch

from .._base.exceptions import Raised, Unsavable, add_adviser, describe
from .._base.tensors import Memory, digest
from .._base.unwinding import EndingCheckpoints, free_activations
from .._base.wire import decode, encode
from .._callbacks import Callbacks, StepInfo, ValidationInfo
from .._data.batches import Batches, Order, Samples, fetch, to_device
from .._data.sampled import Sampled
from .._data.streams import Streams
from .._kernels import choices
from .._model import blocks, frozen, restorable
from .._model.isolation import Isolation
from .._model.optimizers import members
from .._model.state import LOOP, Entry, State
from .._model.trainable import Trainable
from .._model.units import Weight
from .._process import reseed, seed_label, setting, warn
from .._state.loaders import LoaderState
from .._state.reports import Reason
from .._state.tracker import SLOTS, Tracker
from .determinism import allows_nondeterminism
from .identity import check_experiment
from .loop import Loop
from .slow_kernels import SlowKernels
from .weights import Weights

if TYPE_CHECKING:
    from .._calls import BlockCalls
    from .._sharding.sharded import Outline

Loss = Tensor | tuple[Tensor, int | Tensor]
# Follows a stream's number: its samples consumed, whether it has ended, and its source's state.
StreamPosition = tuple[int, bool, bytes]


class Sizes(NamedTuple):
    samples: int
    validation_samples: int
    parameters: int
    gpu: int | None


class Scaling(NamedTuple):
    """How the script has scaled a step's gradients. `Scaling` in step.rs documents the fields."""

    divisor: float = 1.0
    may_overflow: bool = False


class Committed(NamedTuple):
    """A step that all ranks have voted for, before its update."""

    step: int
    loss: float
    grad_norm: float
    # Turns the summed gradient into the mean. A step without items has none.
    scale: float | None
    # False for a step that is skipped, as after an overflow.
    applies: bool
    max_norm: float


class Backward(Protocol):
    def __call__(self, loss: Tensor, /, **options: Any) -> None: ...


class Restart(BaseException):
    """The loss has asked for a process group. `before_run` picks the answer, and it runs again."""


class Accumulating(ABC):
    """A loss that scales itself for gradient accumulation, and starts its own backward pass."""

    # Whether the loss gets `before_update`, and there steps the optimizer of an unsharded model.
    steps_optimizer = False

    @abstractmethod
    def count(self, batch: Any) -> int | None:
        """The number of items, such as tokens, in a micro-batch, if they weight the loss."""

    @abstractmethod
    def scaling(self, counts: list[int | None]) -> Scaling:
        """The scaling of a step whose micro-batches have these item counts."""

    @abstractmethod
    def run(
        self, batch: Any, counts: list[int | None] | None, backward: Backward
    ) -> tuple[float, int, object]:
        """Returns mean, weight and metrics. `counts` are the step's, and `None` in a trial pass."""

    @abstractmethod
    def commit(self, metrics: list[Any], applied: bool) -> bool:
        """Takes the metrics of a committed step. Returns whether to step the scheduler."""

    def before_update(self, committed: Committed, metrics: list[Any]) -> float | None:
        """May return a clip coefficient, which replaces that of `training.max_norm`."""
        return None

    def can_run(self) -> bool:
        """Whether the loss can run a trial pass now."""
        return True

    def before_run(self, rehearse: Callable[[], None]) -> None:
        """Precedes each micro-batch. `rehearse` makes a trial pass whose result is dropped."""
        return None

    def namespaces(self) -> list[dict[str, Any]]:
        """The attribute dicts that a micro-batch may change. A round swaps them between lanes."""
        return []

    def on_exit(self, error: BaseException | None) -> None:
        """The script has ended outside a loop body."""
        return None


@dataclass
class Script:
    model: nn.Module
    state: State
    data: Batches | Streams
    validation: Samples | None
    loss: Callable[[Any, Any], Loss] | Accumulating
    callbacks: Callbacks

    def __post_init__(self) -> None:
        # Further fields of Rust's `ScriptSizes`, for `report_sizes`.
        self.estimates: dict[str, object] = {}
        self.device: torch.device = self.state.parameters[0].device
        self.parameters = [p for p in self.state.parameters if p.requires_grad]
        self.differentiable = [p for p in self.model.parameters() if p.requires_grad]
        self.trainable = Trainable(self.model, self.state.optimizer)
        self.isolation = Isolation(self.model, *self.state.other_norms)
        self.data_seconds = 0.0
        self.has_model_canary = self.can_run() and not allows_nondeterminism(self.device)
        # Further values that the canary covers.
        self.also_equal: list[object] = []
        # Whether `fit` ends with `sys.exit(0)`.
        self.exits = False
        self.loop: Loop | None = None
        # Values that identify the experiment (see `identity.py`), and the initial state's loader.
        self.facts: dict[str, object] | None = None
        self.load_initial: Callable[[], None] | None = None
        # This node's folder for scratch files.
        self.folder: os.PathLike[str] | None = None
        # The item counts and metrics of this step's micro-batches, if the loss is `Accumulating`.
        self.counts: list[int | None] = []
        self.metrics: dict[int, object] = {}
        # The index of the running micro-batch.
        self.index = 0
        self.checked_step = 0
        # Whether the state has been checked since an update, and has been too large for a join.
        self.is_state_checked = False
        self.has_refused_joins = False
        self.tracker = Tracker(self.model, self.state)
        self.tracker.weights = Weights(self.tracker)
        self.tracker.roots |= {"loss": self.loss} if callable(self.loss) else {}
        self.tracker.roots |= {k: one for k, one in vars(self.callbacks).items() if callable(one)}
        self.tracker.roots["collate_fn"] = self.data.collate
        if isinstance(self.data, Batches):
            self.tracker.roots["dataset"] = self.data.data
        else:
            self.tracker.exclude(self.data.source)
        restorable.allow_own_classes(members(self.state.optimizer))
        self.tracker.exclude(*members(self.state.optimizer), *members(self.state.scheduler))
        self.loader_state: LoaderState | None = None
        # What `elastic ckpt` needs to export the model. See `description.py`.
        self.described: dict[str, Any] = {}
        # The frozen weights that checkpoints leave out, as long as they have the script's values.
        self.omissible: set[str] = set()
        self.slow_kernels = SlowKernels()

    def start(self) -> None:
        """Starts the loader workers, and tracks the script's changes as training state."""
        if not frozen.are_saved():
            # `elastic ckpt to-peft` needs the tensors that PEFT saves, such as a resized embedding.
            needed = self.described.get("adapter", {}).get("tensors", {}).values()
            self.omit_frozen(set(needed))
        # Otherwise, the process that described the job has printed these warnings.
        if launch.current and not self.canary_runs_model():
            logging.getLogger("transformers").addHandler(self.slow_kernels)
        self.state.parts[SLOTS] = self.tracker
        self.tracker.look()
        if isinstance(self.data, Batches) and self.data.num_workers:
            self.loader_state = LoaderState(self.data, self.tracker)
        self.data.workers.start(self.forget_host_weights)

    def add_loop(self, can_abandon: bool = False) -> Loop:
        self.loop = self.state.parts[LOOP] = Loop(self, can_abandon)
        return self.loop

    def has_loop(self) -> bool:
        return self.loop is not None

    def between_steps(self) -> AbstractContextManager[None]:
        """Surrounds the loop body."""
        return nullcontext()

    def check_body(self) -> None:
        """Raises if the loop body has made a change that cannot be kept."""
        self.trainable.check()

    def serving(self) -> AbstractContextManager[None]:
        """Surrounds Rust's calls while the loop body waits."""
        return nullcontext()

    def whole_model(self, wanted: Callable[[Weight], bool] = bool) -> AbstractContextManager[None]:
        return nullcontext()

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        with self.isolation.restoring(), torch.no_grad():
            self.model.eval()
            yield
        self.drop_gradients()

    def set_folder(self, folder: os.PathLike[str]) -> None:
        self.folder = folder
        self.tracker.restored.file = Path(folder, "per-process.txt")
        self.tracker.restored.read_stale()
        add_adviser(self.tracker.restored.advise)

    def initial_weights(self) -> Iterable[Tensor]:
        return self.model.parameters()

    def forget_host_weights(self) -> None:
        """Runs in each loader worker, whose copy of the initial weights would outlive ours."""

    def initialize(self) -> None:
        if self.load_initial:
            self.load_initial()

    def probe(self, index: int) -> str:
        """Runs a trial pass of micro-batch `index`, and returns the digest of its result."""
        raise NotImplementedError

    def can_run(self) -> bool:
        return not isinstance(self.loss, Accumulating) or self.loss.can_run()

    def canary_runs_model(self) -> bool:
        """If false, `probe` only tests the arithmetic, and an integrity check precedes step 1."""
        return self.has_model_canary

    def config_keys(self) -> dict[str, str]:
        """The configuration's keys that follow from how the model is held."""
        raise NotImplementedError

    def release(self) -> None:
        """Frees all gradient buffers."""
        raise NotImplementedError

    def drop_gradients(self) -> None:
        for parameter in self.differentiable:
            parameter.grad = None
        # An autocast context around `fit` would keep its casts of old weights.
        torch.clear_autocast_cache()

    def sizes(self) -> Sizes:
        validation = 0 if self.validation is None else len(self.validation)
        gpu = self.device.index if self.device.type == "cuda" else None
        return Sizes(len(self.data), validation, len(self.parameters), gpu)

    def report_sizes(
        self, state: int, whole: list[int], units: list[list[int]], **more: object
    ) -> dict[str, str]:
        """See `ScriptSizes`. `whole` and each unit are [weight bytes, gradient bytes]."""
        root, *others = units or [[0, 0]]
        # bitsandbytes packs two parameters into an element.
        shapes = (getattr(p, "quant_state", None) or p for p in self.model.parameters())
        sizes = self.estimates | {
            "parameters": sum(one.shape.numel() for one in shapes),
            "trained": sum(p.numel() for p in self.parameters),
            "units": len(units),
            "state": state,
            "weights": whole[0],
            "gradients": whole[1],
            "root": root,
            "unit": [max((unit[at] for unit in others), default=0) for at in (0, 1)],
        }
        return {"job.script_sizes": json.dumps(sizes | more, separators=(",", ":"))}

    def blocks(self) -> "BlockCalls":
        return blocks

    def outline(self) -> "Outline | None":
        """The parameters that are sharded, if any."""
        return None

    def gpu_memory(self) -> tuple[int, int] | None:
        """The peak reserved bytes and the capacity of the GPU."""
        if self.device.type != "cuda":
            return None
        capacity = torch.cuda.get_device_properties(self.device).total_memory
        return torch.cuda.max_memory_reserved(self.device), capacity

    def list_state(self) -> tuple[bytes, list[Entry]]:
        listed = self.state.export()
        # Plain Python has no restarts.
        for obstacle in self.state.obstacles if launch.current else ():
            if obstacle.effect is not restorable.Effect.NO_JOIN:
                raise Unsavable(str(obstacle))
            if self.tracker.reports.is_main and not self.has_refused_joins:
                self.has_refused_joins = True
                warn(f"{obstacle}. Until then, no node can join")
        return listed

    def check_state(self) -> None:
        """Repeats the start's check after the first update, which creates the optimizer's state."""
        self.is_state_checked = True
        self.list_state()
        self.state.tensors = {}  # The optimizer may replace them, which should free them.

    def is_torn(self) -> bool:
        """Whether a save would interrupt a loop body, and get tensors that it has changed."""
        return bool(self.loop and self.loop.is_inside and not self.loop.has_kept_tensors())

    def before_save(self) -> None:
        """Only rank 0 gets this call."""

    def omit_frozen(self, kept: set[str]) -> None:
        """Fills `omissible`, while the model has the script's weights."""
        raise NotImplementedError

    def describe_save(self) -> tuple[list[str], list[str], str | None]:
        """The weights that a checkpoint may leave out, those that it does, and its description."""
        streams.report_dropped()  # After a stop or a notice, there is no later occasion.
        omitted = {"omitted": self.state.omitted}
        description = json.dumps(self.described | omitted) if self.described else None
        return [*self.omissible], [*self.state.omitted], description

    def expect_frozen(self, skeleton: bytes, description: str | None) -> list[str]:
        """Lists what a checkpoint leaves out. Raises if the script is known to lack one of them."""
        if self.described and description:
            # The checkpoint's frozen weights replace the script's, which may be others by now.
            self.described["samples"] = json.loads(description).get("samples", {})
        checksums = restorable.load(skeleton).get("omitted", {})
        self.expect_checksums(checksums)
        return list(checksums)

    def expect_checksums(self, checksums: dict[str, str]) -> None:
        raise NotImplementedError

    def begin_load(self, skeleton: bytes) -> list[Entry]:
        if self.steps_optimizer() and self.tracker.steps:
            # The step's earlier iterations may have changed slots that the new state lacks.
            self.tracker.record()
        return self.state.begin_load(skeleton)

    def open_tensors(self, names: list[str]) -> list[Memory]:
        return [self.state.open(name) for name in names]

    def end_load(self, step: int) -> None:
        assert self.state.loading
        received = self.state.loading.get("omitted", {})
        self.state.omitted |= {name: received[name] for name in self.omissible & received.keys()}
        saved_before = dict(self.tracker.saved)
        if predates_slots := SLOTS not in self.state.loading["trees"]:
            self.tracker.load({})
        self.state.end_load(step)
        self.tracker.weights.end_load(step, saved_before)
        self.is_state_checked = step > 0  # It has just been restored, and each save checks it.
        if predates_slots:
            self.tracker.apply(self.tracker.saved)
        is_first = not (self.tracker.steps or self.tracker.restored.names)
        self.tracker.note_restored(self.tracker.saved)
        if is_first:
            self.tracker.restored.announce()
        self.state.tensors = {}  # Frees those whose values the script's own tensors have taken.

    @cached_property
    def data_fingerprint(self) -> str:
        reseed("fingerprint")
        return self.data.fingerprint()

    def data_identity(self) -> int:
        # Omits the epoch length, which a new batch size changes. That may itself explode the loss.
        return int(digest(self.data_fingerprint.partition(" in epochs of ")[0])[:16], 16)

    def fingerprint(self) -> str:
        return f"{self.data_fingerprint}, hyperparameters {self.state.fingerprint}{seed_label()}"

    def canary(self) -> str:
        """A node with another canary is refused. This also compiles the model before step 1."""
        assert launch.current
        own, expected = self.fingerprint(), setting("job.script_fingerprint", "").partition(";")[0]
        if own != expected:
            raise ValueError(f"the script gives {own} here, but the job has {expected}")
        check_experiment(self, launch.current)
        source = ast.dump(ast.parse(launch.current.source))
        packages = {type(module).__module__.partition(".")[0] for module in self.model.modules()}
        packages.add("torch")
        versions = {name: getattr(sys.modules.get(name), "__version__", "") for name in packages}
        kernels = sorted(choices.in_effect)
        threads = torch.get_num_threads()
        return digest((source, versions, threads, self.probe(0), *kernels, *self.also_equal))

    def order(self) -> Order:
        return self.data.order()

    def prefetch(self, upcoming: list[tuple[int, int, list[int]]], epochs: tuple[int, int]) -> None:
        """`epochs` are those of the next step's first and last sample, if Rust chooses these."""
        if self.loader_state:
            self.loader_state.send(self.data.epoch if isinstance(self.data, Sampled) else epochs)
        self.data.prefetch(upcoming)

    def stream_positions(self, indices: list[int]) -> list[tuple[int, StreamPosition]]:
        assert isinstance(self.data, Streams)
        return [*self.data.reached(indices)]

    def stage_positions(self, positions: list[tuple[int, StreamPosition]]) -> None:
        assert isinstance(self.data, Streams)
        self.data.stage(positions)

    def sample(self, batch: int, later: int, index: int) -> list[int]:
        """The sample indices of micro-batch `index`, `later` steps after global batch `batch`."""
        samples: list[int] = self.data.sample(batch, later, index)  # type: ignore[union-attr]
        return samples

    def accumulates(self) -> bool:
        return isinstance(self.loss, Accumulating)

    def steps_optimizer(self) -> bool:
        return isinstance(self.loss, Accumulating) and self.loss.steps_optimizer

    def count(self, step: int, index: int, samples: list[int]) -> tuple[float, int]:
        """A micro-batch's item count (-1 if the loss counts none), and its number of samples."""
        assert isinstance(self.loss, Accumulating)
        started = time.perf_counter()
        batch, size = self.data.peek(step, index, samples)
        self.data_seconds += time.perf_counter() - started
        items = self.loss.count(batch) if size else None
        return (-1 if items is None else items), size

    def stage_counts(self, counts: list[tuple[float, int]]) -> Scaling:
        assert isinstance(self.loss, Accumulating)
        self.counts = [None if items < 0 else int(items) for items, size in counts if size]
        self.metrics = {}
        # Counting has run the data loader, whose changes to the model the other ranks lack.
        self.warn_of_attributes(Reason.UNSHARED)
        return self.loss.scaling(self.counts)

    def take_metrics(self) -> bytes:
        return encode(self.metrics)

    def stage_metrics(self, parts: list[bytes]) -> None:
        self.metrics = {index: one for part in parts for index, one in decode(part).items()}

    def forward_backward(
        self, step: int, index: int, samples: list[int], backward: Backward
    ) -> tuple[Tensor | float, int]:
        """A micro-batch's mean loss and weight. An empty one has weight 0, and runs no model."""
        if isinstance(self.loss, Accumulating):
            self.loss.before_run(self.rehearse)
        started = time.perf_counter()
        batch, size = self.data.get(step, index, samples)
        batch = to_device(batch, self.device)
        self.data_seconds += time.perf_counter() - started
        if not size:
            return 0.0, 0
        if isinstance(self.loss, Accumulating):
            self.index = index
            counts = self.counts if step else None
            try:
                result = self.loss.run(batch, counts, backward)
            except Restart as restart:
                free_activations(restart)
                result = None
            # The exception has kept the first run's activations until here.
            if result is None:
                self.isolation.rewind()
                self.drop_pass()
                self.loss.before_run(self.rehearse)
                result = self.loss.run(batch, counts, backward)
            loss, weight, self.metrics[index] = result
            self.trainable.check(is_quick=True)
            self.check_once_per_step(step)
            return loss, weight
        mean, weight = self.mean_and_weight(batch, size)
        self.check_once_per_step(step)
        if weight:
            backward(mean.float() * weight)
        return (mean.detach() if weight else 0.0), weight

    def warn_of_attributes(self, reason: Reason) -> None:
        """Warns of the modules' attributes that have changed since `isolation` copied them."""
        attributes, _hooks = self.isolation.copies
        if attributes.changed():
            self.tracker.check_layers(reason)

    def check_once_per_step(self, step: int) -> None:
        if step and self.checked_step != step:
            self.checked_step = step
            self.warn_of_attributes(Reason.UNDONE)  # `isolation` will revert them.

    def check_micro_batches(self) -> None:
        """Warns of variables that micro-batches changed. `Accelerator` checks each iteration."""
        if not self.steps_optimizer():
            self.tracker.begin_step()
            self.tracker.check()

    def rehearse(self, backward: Callable[..., None] = torch.autograd.backward) -> None:
        assert isinstance(self.loss, Accumulating)
        batch, _ = self.data.get(step=0, index=0, samples=self.data.trial_samples(0))
        try:
            with self.isolation.restoring(), EndingCheckpoints():
                self.loss.run(to_device(batch, self.device), None, backward)
        finally:
            self.drop_pass()

    def drop_pass(self) -> None:
        """Lets the current micro-batch start another pass."""
        self.drop_gradients()

    def mean_and_weight(self, batch: Any, size: int) -> tuple[Tensor, int]:
        assert callable(self.loss)
        result = self.loss(self.model, batch)
        self.trainable.check(is_quick=True)
        mean, weight = result if isinstance(result, tuple) else (result, size)
        if not isinstance(mean, Tensor) or mean.numel() != 1:
            found = f"shape {list(mean.shape)}" if isinstance(mean, Tensor) else type(mean).__name__
            raise TypeError(f"loss must return a scalar tensor or (tensor, count), not {found}")
        if not (0 <= float(weight) < 2**40 and int(weight) == weight):
            raise ValueError(f"the weight of a loss must be a count, such as of tokens: {weight}")
        return mean, int(weight)

    def evaluate(self, samples: list[int]) -> tuple[float, int]:
        assert self.validation is not None
        reseed("validation", samples[0])
        with self.evaluating():
            batch = to_device(self.data.collate(fetch(self.validation, samples)), self.device)
            mean, weight = self.mean_and_weight(batch, len(samples))
        return (mean.item() if weight else 0.0), weight

    def ordered_metrics(self) -> list[Any]:
        return [self.metrics[index] for index in sorted(self.metrics)]

    def before_update(self, *committed: Any) -> float | None:
        assert isinstance(self.loss, Accumulating)
        return self.loss.before_update(Committed(*committed), self.ordered_metrics())

    def used_parameters(self) -> list[Tensor]:
        """The parameters that have a gradient in the committed step."""
        raise NotImplementedError

    def end_update(self, step: int, applied: bool) -> int:
        """Runs after the optimizer, also in a skipped step. Returns data loading microseconds."""
        self.tracker.weights.step = step
        metrics = self.ordered_metrics()
        advances = not isinstance(self.loss, Accumulating) or self.loss.commit(metrics, applied)
        if self.state.scheduler and advances:
            self.state.scheduler.step()
        if isinstance(self.data, Streams) and self.data.advance():
            # The last epoch has ended, so ask for a stop, but keep an exit (see `take_stop`).
            self.callbacks.stop = bool(self.callbacks.stop)
        if isinstance(self.data, Batches):
            self.data.held.clear()
        if applied:
            self.callbacks.call(self.callbacks.after_update, step)
        if self.loop or self.callbacks.after_update:
            self.tracker.record()
        if not self.loop:  # Otherwise `check_body` follows.
            self.trainable.check()
        if applied and not self.is_state_checked:
            self.check_state()
        seconds, self.data_seconds = self.data_seconds, 0.0
        return int(seconds * 1e6)

    def has_callbacks(self) -> bool:
        return self.callbacks.may_stop or self.has_loop() or isinstance(self.data, Streams)

    def take_stop(self) -> bool | None:
        """`None` to train on, `False` to stop, and `True` to stop and exit the script."""
        stop, self.callbacks.stop = self.callbacks.stop, None
        return stop

    def after_validation(self, step: int, loss: float) -> None:
        self.tracker.check()
        reseed(step, "after validation")
        self.callbacks.call(self.callbacks.after_validation, ValidationInfo(step, loss))
        self.tracker.record()
        self.trainable.check()

    def report(self, steps: int, callback: Callable[[Any], object] | None, info: object) -> None:
        if callback is not None or self.callbacks.on_start is not None:
            # A logger may watch the model from `on_start` on.
            is_first = self.callbacks.logs is None  # This process has yet to run `on_start`.
            with self.isolation.restoring(keeps_hooks=is_first):
                self.callbacks.report(steps, callback, info)
                if not is_first:
                    self.warn_of_attributes(Reason.UNDONE)
            if is_first and self.callbacks.on_start:
                self.tracker.look()
            self.drop_gradients()
            self.trainable.check()

    def on_step(
        self, step: int, loss: float, norm: float, lr: float, counts: tuple[int, int | None, float]
    ) -> None:
        tokens, seen, epoch = counts
        epoch = float(self.data.epoch) if isinstance(self.data, Streams) else epoch
        info = StepInfo(step, loss, norm, lr, tokens, seen, epoch)
        if self.loop:
            self.loop.info = info
        while self.slow_kernels.messages:
            message = self.slow_kernels.messages.pop(0)
            if not (self.loop and self.loop.rank):
                warn(f"transformers: {message}")
        self.report(step - 1, self.callbacks.on_step, info)

    def on_validation(self, step: int, loss: float) -> None:
        self.report(step, self.callbacks.on_validation, ValidationInfo(step, loss))

    def set_finishing(self, is_finishing: bool) -> None:
        """From the last save to the end of the generation, output waits for its reader."""
        # The report waits only at the script's end, so it delays no code that saves the model.
        streams.report_dropped()
        streams.waits = is_finishing

    def on_end(self, end: tuple[int, bool]) -> None:
        step, exits = end
        self.release()
        if not exits:
            self.callbacks.report(step, self.callbacks.on_end)
        self.exits = exits or bool(self.take_stop())

    def on_exit(self, error: BaseException | None, has_called_exit: bool) -> bool:
        """The script has ended. Returns whether that was in a loop body, which Rust waits for."""
        self.tracker.restored.restart_if_stale(error)
        if isinstance(self.loss, Accumulating) and not (self.loop and self.loop.is_inside):
            self.loss.on_exit(error)
        if self.loop and self.loop.is_inside:
            self.loop.on_exit(error, has_called_exit)
            return True
        return False

    def failure(self) -> str | None:
        """How the code after `fit` failed."""
        assert launch.current
        return launch.current.failure

    def log(self, line: str) -> None:
        print(line, flush=True)

    def show(self, text: str) -> None:
        streams.report_dropped()  # The job may be about to fail.
        (launch.current or sys).stderr.write(text)

    def explain(self, error: BaseException) -> Raised:
        if launch.current is None:
            raise error
        raised = describe(error)
        sys.stderr.write(raised.traceback)
        self.tracker.restored.restart_if_stale(error)
        return raised
