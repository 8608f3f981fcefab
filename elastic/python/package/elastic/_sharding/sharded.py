"""A replica whose parameters and optimizer state are in Rust, sharded across the ranks.

Rust drives it through the methods in `_calls.py`. `Passes` gathers units as the model runs,
`Access` serves the script's other reads of weights, and `Sources` has the initial values.
Unit 0 is the root, which has the weights outside the layers. A pass of step 0 is only a trial.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor, nn

from _elastic import launch, native

from .._base.coroutine import Thread
from .._base.exceptions import is_out_of_memory
from .._base.patching import patched
from .._base.tensors import digest, tensors_in
from .._base.unwinding import EndingCheckpoints, free_activations
from .._data.batches import Batches
from .._model import frozen
from .._model.absent import ABSENT, unguarded
from .._model.blocks import Muon, Part, tensor_of
from .._model.isolation import tables_of
from .._model.state import uncompiled
from .._model.units import Unit, Weight, divide
from .._process import device, reseed, warn
from .._training.script import Accumulating, Script
from .access import FIRST_SLOT, FROZEN, Access
from .lanes import Round
from .passes import Interrupted, Passes
from .round_trial import RoundTrial, Trial
from .sources import Sources
from .switching import Table
from .trained import move_when_called
from .unit_gradients import Checksums, Gradients, Sums, Wave
from .updates import Plan, Updates, check_optimizer

# Above this, gathering the optimizer for a script's own checkpoint would stall the job too long.
MAX_PARAMETERS_WITH_OPTIMIZER = 10**9
ROUND_KEY = "parallelism.fsdp_max_micro_batches"

Result = TypeVar("Result")
# A micro-batch, the number of a buffer, and the float32 values by which it changed.
Change = tuple[int, int, bytes]


class Declared(NamedTuple):
    name: str
    unit: int
    shape: list[int]
    dtype: str
    itemsize: int


class Outline(NamedTuple):
    trained: list[Declared]
    frozen: list[Declared]
    units: int
    slots: list[str]


class Buffers:
    """The model's persistent buffers: the part of its state dict that is not sharded."""

    def __init__(self, model: nn.Module, owners: list[tuple[nn.Module, str]]) -> None:
        paths = {module: f"{path}." if path else "" for path, module in model.named_modules()}
        self.owners = {
            uncompiled(paths[module] + name): (module, name)
            for module, name in owners
            if module in paths
        }

    def state_dict(self) -> dict[str, Tensor]:
        return {key: getattr(module, name) for key, (module, name) in self.owners.items()}

    def load_state_dict(self, state_dict: dict[str, Tensor], /) -> None:
        for key, buffer in self.state_dict().items():
            buffer.data.copy_(state_dict[key])


@dataclass
class Sharded(Script):
    units: list[Unit]
    sources: Sources
    dtype: torch.dtype | None

    def __post_init__(self) -> None:
        super().__post_init__()
        self.device = self.sources.device
        all_weights = [weight for unit in self.units for weight in unit.weights]
        self.trained = [weight for weight in all_weights if weight.is_trained]
        self.frozen = [weight for weight in all_weights if not weight.is_trained]
        self.weights = [self.trained, self.frozen]
        for weights in self.weights:
            for index, weight in enumerate(weights):
                weight.index = index
        self.differentiated = [w for w in all_weights if w.is_trained or w.parameter.requires_grad]
        self.sum_dtype = torch.float32
        # PyTorch builds cuDNN's plans for each thread and never frees them, so lanes reuse threads.
        self.idle_threads: list[Thread] = []
        # An unfinished trial. Its reference holds until the state or the script's variables change.
        self.trial: Trial | None = None
        self.updates = Updates(self.state.optimizer, [w.parameter for w in self.trained])
        self.state.parts[""] = Buffers(self.model, self.isolation.owners)
        self.state.parts["train_state.updates"] = self.updates
        self.passes = Passes(self.units, self.device, self.dtype)
        # Whether training passes keep all units gathered. Rust decides that.
        self.keeps_weights = False
        # Whether the script has changed a unit's attributes while it ran a distant one.
        self.compares_all_units = False
        self.access = Access(self)
        self.access.adopt_views(self.sources.values)
        self.access.reshard()
        self.sources.make_room()
        # Optimizer state that the job starts with, by part and weight.
        self.initial_slots: dict[tuple[int, Weight], Tensor] = {}
        self.take_optimizer_state()
        # The checksums of the frozen weights that the checkpoint to be loaded leaves out.
        self.expected: dict[str, str] = {}
        # A bit for each trained weight that has a gradient in this step.
        self.used = 0
        self.changes: list[Change] = []

    def outline(self) -> Outline:
        def declare(weight: Weight) -> Declared:
            dtype = str(weight.dtype).removeprefix("torch.")
            shape = list(weight.shape)
            return Declared(weight.name, weight.unit, shape, dtype, weight.dtype.itemsize)

        trained, others = (list(map(declare, weights)) for weights in self.weights)
        return Outline(trained, others, len(self.units), self.updates.slots)

    def config_keys(self) -> dict[str, str]:
        units = [
            [sum(w.nbytes for w in u.weights), sum(w.nbytes for w in u.weights if w.is_trained)]
            for u in self.units
        ]
        weight_bytes, trained_bytes = whole = [sum(unit[at] for unit in units) for at in (0, 1)]
        # Each trained element has a float32 master value, and a float32 in each optimizer slot.
        masters = 4 * (1 + len(self.updates.slots)) * sum(w.shape.numel() for w in self.trained)
        head = max((w.nbytes for w in self.units[0].weights if w.is_trained), default=0)
        # The script's one thread runs the micro-batches of a loop that steps its optimizer.
        has_rounds = not self.steps_optimizer()
        run = launch.current
        if not has_rounds and run and ROUND_KEY in run.overrides and run[ROUND_KEY] > 1:
            warn(f"{ROUND_KEY} has no effect on an Accelerator's loop: use a larger batch size")
        state = masters + weight_bytes - trained_bytes
        sizes = self.report_sizes(state, whole, units, head=head, has_rounds=has_rounds)
        return sizes | {"parallelism.sharding": "zero3"}

    def bind(
        self, collectives: native.Collectives, places: list[tuple[list[int], list[int]]]
    ) -> None:
        """Takes the offsets of the trained and of the frozen weights, and the units' lengths."""
        self.passes.collectives = collectives
        # Trained weights are measured in elements, and frozen weights in 4-byte words.
        sizes = self.trained[0].dtype.itemsize, 4
        for weights, size, (offsets, _) in zip(self.weights, sizes, places, strict=True):
            for weight, offset in zip(weights, offsets, strict=True):
                weight.offset = offset * size
        for unit, elements, words in zip(self.units, places[0][1], places[1][1], strict=True):
            unit.sizes = elements * sizes[0], words * sizes[1]

    def initial_weights(self) -> Iterable[Tensor]:
        return self.sources.values.values()

    def initialize(self) -> None:
        """Runs `load_initial` on the unsharded model and optimizer, to get the initial state."""
        if self.load_initial is None:
            return
        before = self.checksums(self.frozen, self.sources.values)
        self.access.unshard(self.sources.values)
        self.load_initial()
        self.sources.values = {weight: weight.parameter.data for weight in self.sources.values}
        for name, _ in self.checksums(self.frozen, self.sources.values).items() - before.items():
            raise frozen.refuse_to_omit(name, "the initial checkpoint")
        self.take_optimizer_state()
        self.access.reshard()

    def take_optimizer_state(self) -> None:
        for optimizer, name, (part, weight) in self.access.slots():
            state = optimizer.state.get(weight.parameter, {})
            self.updates.counts[weight.index] = int(state.get("step", bool(state)))
            if state.get(name) is not None:
                self.initial_slots[part, weight] = state[name]
        self.state.optimizer.state.clear()

    def write_initial(self, unit: int, parts: list[tuple[int, int, int, Part]]) -> None:
        """Fills this rank's shards. `start` counts elements, or 4-byte words if frozen."""
        values = self.sources.of_unit(unit) if parts or self.omissible else {}
        self.state.omitted |= self.checksums(self.units[unit].weights, values)
        for part, index, start, memory in parts:
            weight = self.weights[part == FROZEN][index]
            whole = values[weight] if part < FIRST_SLOT else self.initial_slots.get((part, weight))
            if whole is not None:
                target, own = rows_of(weight, whole, start, memory)
                target.copy_(own)

    def omit_frozen(self, kept: set[str]) -> None:
        self.omissible = {weight.name for weight in self.frozen} - kept

    def checksums(self, weights: list[Weight], values: dict[Weight, Tensor]) -> dict[str, str]:
        wanted = (w for w in weights if w.name in self.omissible and w in values)
        return {w.name: frozen.checksum(values[w], w.dtype) for w in wanted}

    def expect_checksums(self, checksums: dict[str, str]) -> None:
        """`write_frozen` checks the weights of which this rank has a part."""
        self.expected = checksums

    def write_frozen(self, unit: int, parts: list[tuple[int, int, int, Part]]) -> None:
        """Completes the shards of the frozen weights, which Rust has read from a checkpoint."""
        values = self.sources.of_unit(unit)
        for _, index, start, memory in parts:
            weight = self.frozen[index]
            if expected := self.expected.get(weight.name):
                frozen.verify(weight.name, values.get(weight), expected, weight.dtype)
                target, own = rows_of(weight, values[weight], start, memory)
                target.copy_(own)
            elif weight.name in self.omissible:
                target, own = rows_of(weight, values[weight], start, memory)
                if frozen.checksum(target) != frozen.checksum(own, weight.dtype):
                    raise frozen.refuse_to_omit(weight.name, "the checkpoint")
        saved = [weight for weight in self.units[unit].weights if weight.name not in self.expected]
        self.state.omitted |= self.checksums(saved, values)

    def forget_sources(self) -> None:
        """A rollback needs the omitted weights again. Those that take no memory are kept."""
        values = self.sources.values
        omitted = {w.name: one for w, one in values.items() if w.name in self.omissible}
        kept = frozen.mapped(omitted) if omitted else set()
        self.sources.values = {weight: one for weight, one in values.items() if weight.name in kept}
        self.initial_slots.clear()

    def forget_host_weights(self) -> None:
        self.sources.forget_host_values()

    def between_steps(self) -> AbstractContextManager[None]:
        self.trial = None
        return self.access.between_steps()

    def after_validation(self, step: int, loss: float) -> None:
        self.trial = None
        super().after_validation(step, loss)

    def serving(self) -> AbstractContextManager[None]:
        return self.access.serving()

    def whole_model(self, wanted: Callable[[Weight], bool] = bool) -> AbstractContextManager[None]:
        return self.access.whole_model(wanted)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        with self.access.forward_pass(), super().evaluating():
            yield

    def canary_runs_model(self) -> bool:
        """The model needs a mesh to run."""
        return False

    def probe(self, index: int) -> str:
        reseed("probe")
        values = torch.randn(64, 64, device=self.device).to(self.trained[0].dtype)
        if any(type(one).__name__ == "Muon" for one in self.updates.members):
            # Muon orthogonalizes in bfloat16.
            return digest([values @ values, values.bfloat16() @ values.bfloat16()])
        return digest((values @ values).softmax(1))

    @contextmanager
    def running(self, keeps_weights: bool = False, is_step: bool = False) -> Iterator[None]:
        """Only a pass that can be repeated after running out of memory may keep the weights."""
        self.passes.set_keeping(keeps_weights)
        # The mesh may have changed after the final export, and the model runs once more.
        self.access.reshard()
        versions = self.versions()
        frozen_versions = self.frozen_versions()
        try:
            with self.passes.running(lingers=keeps_weights and is_step):
                yield
        finally:
            self.drop_gradients()
        for name, before, after in zip(self.state.names, versions, self.versions(), strict=True):
            if before != after:
                raise RuntimeError(
                    f"the model changes {name} in place, which shard=True would lose"
                )
        self.check_frozen(frozen_versions)

    def frozen_versions(self) -> list[int]:
        with unguarded():
            return [weight.parameter._version for weight in self.frozen]

    def check_frozen(self, versions: list[int]) -> None:
        """Refuses in-place changes to frozen weights, which last if those are borrowed or kept."""
        for weight, old, new in zip(self.frozen, versions, self.frozen_versions(), strict=True):
            if old != new and not self.units[weight.unit].rewrites_frozen:
                raise RuntimeError(
                    f"the model changes the frozen {weight.name} in place. With shard=True, the "
                    "results would depend on the mesh: change a copy of it, or pass shard=False"
                )

    def versions(self) -> list[int]:
        with unguarded():
            return [p._version for p in self.state.parameters]

    def drop_gradients(self) -> None:
        with unguarded():
            super().drop_gradients()

    def keep_weights(self, keeps: bool) -> None:
        self.keeps_weights = keeps

    def run_differentiating(self, work: Callable[[], Result], step: int = 0) -> Result | None:
        """Runs a micro-batch or a round. Returns `None` if the mesh fails."""
        result = None
        running = self.running(self.keeps_weights, is_step=step > 0)
        with running, patched(self.access, is_differentiating=True):
            try:
                self.passes.need(0)
                result = work()
            except Interrupted as error:
                # The next mesh needs the memory, and even a cleared frame keeps its closure.
                error.__traceback__ = None
                raise
            except Exception as error:
                if self.keeps_weights and is_out_of_memory(error):
                    free_activations(error)  # The pass will be repeated.
                raise
        return result

    def differentiate(
        self, step: int, index: int, samples: list[int], gradients: Gradients, lane: int = 0
    ) -> tuple[float, int]:
        take = partial(gradients.finish, lane)
        with self.isolation.restoring() as before:
            backward = partial(self.passes.backward, take=take)
            with EndingCheckpoints():
                mean, weight = self.forward_backward(step, index, samples, backward)
            loss = float(mean)
            with unguarded():
                late = next((w.name for w in self.trained if w.parameter.grad is not None), None)
            if late:
                raise RuntimeError(
                    f"{late} got a gradient after its unit's backward pass had ended, as from a "
                    "backward() in a hook or a use outside that unit. A sharded micro-batch has "
                    "one backward pass: pass shard=False"
                )
            # Without a backward pass, as in an empty micro-batch, Rust still awaits each unit.
            if self.passes.take is None:
                for at in range(len(self.units)):
                    take(at)
            for at, change in enumerate(self.isolation.changes(before, index) if step else ()):
                if change is not None and change.any():
                    self.changes.append((index, at, change.float().cpu().numpy().tobytes()))
        return loss, weight

    def backward(self, step: int, index: int, samples: list[int], merges: int) -> tuple[float, int]:
        sums = Sums(self.passes, [Wave(1, self.trained[0].dtype)])
        work = partial(self.differentiate, step, index, samples, sums)
        loss = self.run_differentiating(work, step)
        self.used |= sums.used
        return loss or (0.0, 0)

    def backward_round(
        self, step: int, waves: list[tuple[bool, list[tuple[int, list[int]]]]]
    ) -> list[tuple[float, int]]:
        """A wave is `(is_summed, micro_batches)`, and a micro-batch is `(index, samples)`."""
        micro_batches = [micro_batch for _, own in waves for micro_batch in own]
        dtypes = [self.trained[0].dtype, self.sum_dtype]
        sums = Sums(self.passes, [Wave(len(own), dtypes[is_summed]) for is_summed, own in waves])
        if isinstance(self.data, Batches):
            self.data.round_size = len(micro_batches)

        def work(lane: int) -> tuple[float, int]:
            return self.differentiate(step, *micro_batches[lane], sums, lane)

        with closing(sums):
            if self.keeps_weights:
                losses = self.run_sequentially(work, len(micro_batches), step)
            else:
                losses = self.run_differentiating(
                    lambda: Round(self, sums, work, len(micro_batches)).run()
                )
        self.used |= sums.used
        return losses or []

    def run_sequentially(
        self, work: Callable[[int], Result], size: int, step: int
    ) -> list[Result] | None:
        """A round with kept weights has no all-gathers to share, so it needs no lanes."""
        results = []
        marks = []
        for lane in range(size):
            if (result := self.run_differentiating(partial(work, lane), step)) is None:
                return None
            results.append(result)
            marks += self.passes.stopwatch.marks
        self.passes.stopwatch.marks = marks
        return results

    def try_round(self, first: int) -> RoundTrial | None:
        if not self.can_run():
            return None
        self.trial = self.trial or Trial(self, first)
        with patched(self, keeps_weights=False):
            result = self.trial.run()
        if result and not result.has_lasting_effect:
            self.trial = None
        return result

    def end_load(self, step: int) -> None:
        self.trial = None
        super().end_load(step)

    @cached_property
    def module_tables(self) -> list[list[Table]]:
        """The attribute dicts of each unit's modules. Modules of no or many units go to unit 0."""
        inner = [list(unit.module.modules()) for unit in self.units[1:]]
        counts = Counter(module for modules in inner for module in modules)
        root = [module for module in dict.fromkeys(self.isolation.modules) if counts[module] != 1]
        own = [[module for module in modules if counts[module] == 1] for modules in inner]
        return [[table for one in modules for table in tables_of(one)] for modules in (root, *own)]

    def micro_batch_tables(self) -> list[list[Table]]:
        """For each unit, the dicts in which a micro-batch may keep state."""
        loss_tables = self.loss.namespaces() if isinstance(self.loss, Accumulating) else []
        root, *others = self.module_tables
        unique = {id(table): table for table in (vars(self.passes), *root, *loss_tables)}
        return [list(unique.values()), *others]

    def sum_in_bfloat16(self) -> None:
        self.sum_dtype = torch.bfloat16

    def rehearse(self, backward: Callable[..., None] = lambda loss, **_: None) -> None:
        """Other ranks expect one backward pass for the micro-batch, so this has none."""
        super().rehearse(backward)

    def check_body(self) -> None:
        super().check_body()
        if self.access.saved_zeros and self.loop and self.loop.turn.is_due:
            raise RuntimeError(self.access.saved_zeros)

    def drop_pass(self) -> None:
        super().drop_pass()
        self.passes.reset()

    def checksum(self) -> tuple[float, int] | None:
        if not self.can_run():
            return None
        try:
            return self.run_checksum()
        except Exception as error:
            if not (self.keeps_weights and is_out_of_memory(error)):
                raise
        with patched(self, keeps_weights=False):
            return self.run_checksum()

    def run_checksum(self) -> tuple[float, int]:
        checksums = Checksums(self.passes)
        samples = self.data.trial_samples(0)
        result = self.run_differentiating(partial(self.differentiate, 0, 0, samples, checksums))
        return (result[0], checksums.of(0)) if result else (0.0, 0)

    def evaluate(self, samples: list[int]) -> tuple[float, int]:
        with self.running():
            self.passes.need(0)
            return super().evaluate(samples)
        # `running` has swallowed a failure of the mesh.
        return 0.0, 0

    def compute_seconds(self) -> float:
        return self.passes.stopwatch.seconds()

    def take_notes(self) -> tuple[bytes, list[Change]]:
        """The `used` bits and buffer changes of this rank. `stage_notes` gets those of all."""
        return self.used.to_bytes(len(self.trained) // 8 + 1, "little"), self.changes

    def stage_notes(self, used: bytes, changes: list[Change]) -> None:
        self.used, self.changes = int.from_bytes(used, "little"), sorted(changes)

    def used_parameters(self) -> list[Tensor]:
        return [weight.parameter for weight in self.trained if self.used >> weight.index & 1]

    def skip(self, parameters: Iterable[Tensor]) -> None:
        """Leaves `parameters` out of the committed step's update."""
        for parameter in parameters:
            self.used &= ~(1 << self.access.weights[parameter].index)  # type: ignore[index]

    @contextmanager
    def void_pass(self) -> Iterator[None]:
        """A forward pass with constants for weights, which needs no other rank."""
        self.passes.free()
        try:
            with self.running():
                self.passes.is_void = True
                self.passes.need(0)
                yield
        finally:
            self.passes.free()

    def plan_muon(self) -> dict[int, Muon]:
        return self.updates.plan_muon(self.used)

    def plan_update(self) -> Plan:
        return self.updates.plan(self.used)

    def update(
        self, step: int, scale: float | None, micro_batches: int
    ) -> tuple[float, int, tuple[int, int] | None]:
        """Runs after Rust's optimizer step. Returns learning rate, data time and GPU memory."""
        self.passes.stop_lingering()
        self.check_micro_batches()
        reseed(step, "update")
        self.trial = None
        lr = float(self.state.optimizer.param_groups[0]["lr"])
        if self.changes and scale is not None:
            buffers = self.isolation.buffers()
            sums = [torch.zeros(buffer.shape) for buffer in buffers]
            for _, at, values in self.changes:
                change = torch.frombuffer(bytearray(values), dtype=torch.float32)
                sums[at] += change.view_as(sums[at])
            self.isolation.apply([total.to(self.device) for total in sums], micro_batches)
        self.end_step()
        return lr, self.end_update(step, scale is not None), self.gpu_memory()

    def end_step(self) -> None:
        self.passes.free()
        self.access.recent.clear()
        self.updates.stepped.clear()
        self.used, self.changes = 0, []

    def release(self) -> None:
        self.passes.release()
        self.end_step()
        torch.cuda.empty_cache()

    def begin_export(self) -> None:
        """Gives the model back to the script. `export` then fills its weights."""
        self.release()
        self.access.hand_back()
        if self.device.type == "cuda":
            move_when_called(self.model)

    def export(self, part: int, index: int, memory: Part) -> None:
        weight, values = self.weights[part == FROZEN][index], tensor_of(memory)
        values = values.view(weight.dtype)[: weight.shape.numel()] if part == FROZEN else values
        self.access.copies[part, weight].copy_(values.view(weight.shape))


def rows_of(weight: Weight, whole: Tensor, start: int, memory: Part) -> tuple[Tensor, Tensor]:
    """A rank's memory for some rows of a weight, without padding, and those rows of `whole`."""
    target = tensor_of(memory)
    if not weight.is_trained:
        target, start = target.view(weight.dtype), start * 4 // weight.dtype.itemsize
    own = whole.reshape(-1)[start : start + len(target)]
    return target[: len(own)], own


def find_units(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    dtype: torch.dtype | None,
    layers: Iterable[nn.Module] | None,
) -> list[Unit]:
    """Raises `TypeError` or `ValueError` if the job cannot be sharded. It changes nothing."""
    check_optimizer(optimizer)
    for module in model.modules():
        if type(module).get_extra_state is not nn.Module.get_extra_state:
            raise TypeError(f"shard=True cannot save the extra state of {type(module).__name__}")
    trained = {p for group in optimizer.param_groups for p in group["params"] if p.requires_grad}
    return divide(model, layers, trained, dtype)


def shard_model(
    parts: tuple[Any, ...],
    dtype: torch.dtype | None,
    layers: Iterable[nn.Module] | None,
    init: Callable[[Any], object] | None,
    folder: str | os.PathLike[str] | None,
) -> Sharded:
    """`parts` are the fields of `Script`. The model has no weights afterwards."""
    model, state = parts[:2]
    units = find_units(model, state.optimizer, dtype, layers)
    own = {parameter.data_ptr() for parameter in model.parameters() if not parameter.is_meta}
    for name, part in state.parts.items():
        tensors = tensors_in(part.state_dict()) if name.startswith("train_state.user.") else ()
        if any(tensor.numel() and tensor.data_ptr() in own for tensor in tensors):
            raise ValueError(f"{name.split('.', 2)[2]} in state has weights of the model: {ABSENT}")
    sources = Sources(units, device(), init, folder)
    if not (launch.current and launch.current.worker):
        # Check `init` on the root and one layer only: all of a large model would take minutes.
        for unit in range(min(2, len(units))):
            sources.of_unit(unit)
    return Sharded(*parts, units, sources, dtype)  # type: ignore[call-arg]
