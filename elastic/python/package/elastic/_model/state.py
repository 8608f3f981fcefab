"""The training state as named tensors and a skeleton that holds everything else."""

import copy
import io
import warnings
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from .._base.exceptions import Unsavable
from .._base.tensors import Memory, digest, memory_of, probe
from . import restorable
from .wrappers import Subclass, is_record, separable_records, split_subclass

# The key in `State.parts` of the script's own loop. Either the script or a checkpoint may lack it.
LOOP = "train_state.loop"
# The key prefix of other parts that either may lack.
OPTIONAL = "train_state.optional."
# The key of what an optimizer keeps in `state` for no parameter, as MADGRAD does its step count.
SHARED_STATE = "state_of_no_parameter"
# Copying this much before each loop body takes milliseconds on any device.
CHEAP_COPY_BYTES = 16 << 20


class Stateful(Protocol):
    def state_dict(self) -> Mapping[str, Any]: ...
    def load_state_dict(self, state_dict: Any, /) -> object: ...


class Scheduler(Stateful, Protocol):
    def step(self) -> object: ...


class Entry(NamedTuple):
    name: str
    dtype: str
    shape: list[int]
    nbytes: int
    in_model: bool


class Snapshot(NamedTuple):
    """The state apart from the model."""

    trees: dict[str, Any]
    groups: list[dict[str, Any]]
    # The tensors of `trees` that are no copies, so that the script may still change them.
    shared: list[Tensor]

    def copied(self) -> "Snapshot":
        return Snapshot(map_leaves(self.trees, "", clone), self.groups, [])


def clone(_: str, leaf: Any) -> Any:
    return leaf.detach().clone() if isinstance(leaf, Tensor) else leaf


def uncompiled(name: str) -> str:
    return name.replace("_orig_mod.", "")


def is_quantized(model: nn.Module) -> bool:
    return any(hasattr(parameter, "quant_state") for parameter in model.parameters())


def fast_forward(scheduler: Scheduler, steps: int) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for _ in range(steps):
            scheduler.step()


def map_leaves(value: Any, name: str, convert: Callable[[str, Any], Any]) -> Any:
    if isinstance(value, dict):
        # Keeps the type, and the version numbers that a module's state dict has as an attribute.
        result = copy.copy(value)
        names = [f"{name}.{key}" if name else key for key in value]
        if len(set(names)) < len(names):  # Tensors as keys may print alike.
            counts = Counter(names)
            names = [f"{one}.{at}" if counts[one] > 1 else one for at, one in enumerate(names)]
        for inner, (key, item) in zip(names, value.items(), strict=True):
            result[key] = map_leaves(item, inner, convert)
        return result
    if type(value) in (list, tuple):
        return type(value)(map_leaves(item, f"{name}.{i}", convert) for i, item in enumerate(value))
    return convert(uncompiled(name), value)


class Extraction:
    """Replaces the tensors in state dicts by `None`, and keeps them by name."""

    def __init__(self, optimizer_state: dict[str, Any]) -> None:
        leaves: list[object] = []
        map_leaves(optimizer_state, "optimizer", lambda _, leaf: leaves.append(leaf))
        self.separable = separable_records(leaves)
        self.tensors: dict[str, Tensor] = {}
        self.specs: dict[str, Any] = {}
        # The fields of a `Subclass`, after those of any that it wraps.
        self.subclasses: dict[str, tuple[Any, ...]] = {}
        # Each record without its tensors, by the original's `id`. Several entries may share one.
        self.records: dict[int, object] = {}

    def take(self, prefix: str, name: str, value: Any) -> Any:
        take = partial(self.take, prefix)
        if id(value) in self.separable:
            if id(value) not in self.records:
                record = self.records[id(value)] = copy.copy(value)
                vars(record).update(map_leaves(vars(value), name, take))
            return self.records[id(value)]
        if not isinstance(value, Tensor):
            return value.item() if isinstance(value, np.generic) else value
        is_subclass = type(value.data) is not Tensor
        if is_subclass and prefix == "optimizer":
            subclass, inner = split_subclass(name, value)
            map_leaves(inner, name, take)
            self.subclasses[name] = tuple(subclass)
            return None
        if name in self.specs or is_subclass or value.layout != torch.strided:
            raise Unsavable(
                f"{name} ({restorable.class_name(type(value))}, {value.layout}): state must be "
                "plain dense tensors with distinct names"
            )
        self.tensors[name] = value.data
        strides = None if value.is_contiguous() else torch.empty_like(value).stride()
        self.specs[name] = (value.dtype, list(value.shape), strides, value.is_cpu, prefix == "")
        return None


def fill(skeleton: dict[str, Any], loaded: dict[str, Tensor]) -> dict[str, Any]:
    """The state dicts of a skeleton, with their tensors: the inverse of `Extraction`."""
    tensors = {name: loaded[name] for name in skeleton["specs"]}
    for name, fields in skeleton.get("subclasses", {}).items():
        subclass = Subclass(*fields)
        tensors[name] = subclass.rebuild({one: tensors[f"{name}.{one}"] for one in subclass.inner})
    put = partial(put_back, tensors)
    return {key: map_leaves(tree, key, put) for key, tree in skeleton["trees"].items()}


def put_back(tensors: dict[str, Tensor], name: str, value: Any) -> Any:
    """As a recursive closure, this would keep `tensors` alive until a garbage collection."""
    if is_record(value):
        vars(value).update(map_leaves(vars(value), name, partial(put_back, tensors)))
    return tensors.get(name, value)


class State:
    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        scheduler: Scheduler | None,
        extra: Mapping[str, Stateful],
        streams: Stateful | None,
        other_norms: Sequence[nn.Module] = (),
    ) -> None:
        self.optimizer, self.scheduler = optimizer, scheduler
        # Layers outside the model whose running statistics a micro-batch may change.
        self.other_norms = other_norms
        # By key prefix. The model's tensors are at the top level.
        self.parts: dict[str, Stateful] = {"": model, "optimizer": optimizer}
        self.parts |= {"lr_scheduler": scheduler} if scheduler else {}
        self.parts |= {f"train_state.user.{name}": part for name, part in extra.items()}
        self.parts |= {} if streams is None else {"train_state.data": streams}
        self.parameters = [p for group in optimizer.param_groups for p in group["params"]]
        names = {p: uncompiled(name) for name, p in model.named_parameters()}
        self.names = [names[p] for p in self.parameters]
        groups = optimizer.state_dict()["param_groups"]
        self.hyperparameters = copy.deepcopy((groups, scheduler.state_dict() if scheduler else {}))
        self.fingerprint = digest((optimizer, scheduler, self.hyperparameters))[:8]
        # Steps that the schedule had taken before this job began.
        self.first_step = 0
        self.tensors: dict[str, Tensor] = {}
        # The entries of the last export that a load would not restore.
        self.obstacles: list[restorable.Obstacle] = []
        # The checksums of the frozen weights that a checkpoint leaves out.
        self.omitted: dict[str, str] = {}
        self.loading: dict[str, Any] | None = None
        # While loading, the tensors that are filled through a contiguous copy.
        self.opened: list[tuple[Tensor, Tensor]] = []
        # While a loop body runs, the state from before it. A restart runs that body again.
        self.pinned: Snapshot | None = None
        self.pinned_weights: dict[Tensor, Tensor] = {}
        # Whether a body has changed the weights, or the other tensors, before a stop could save.
        self.pins_weights = self.pins_shared = False
        # Whether to copy the other tensors whatever that costs.
        self.needs_copies: Callable[[], bool] = bool

    def snapshot(self) -> Snapshot:
        shared: list[Tensor] = []

        def note(_: str, value: Any) -> Any:
            if isinstance(value, Tensor):
                shared.append(value)
            return value

        others = {key: part for key, part in self.parts.items() if key not in ("", "optimizer")}
        trees = {key: map_leaves(part.state_dict(), key, note) for key, part in others.items()}
        groups = [
            copy.deepcopy({key: value for key, value in group.items() if key != "params"})
            for group in self.optimizer.param_groups
        ]
        return Snapshot(trees, groups, shared)

    def pin(self) -> None:
        """Copies the tensors that a loop body may change before a stop interrupts it."""
        self.unpin()
        self.pinned = self.snapshot()
        shared = self.pinned.shared
        self.weights_probe, self.shared_probe = probe(self.weights()), probe(shared)
        is_cheap = sum(one.nbytes for one in shared) <= CHEAP_COPY_BYTES
        if shared and (
            is_cheap or self.needs_copies() or self.pins_shared and self.can_copy(shared)
        ):
            self.pinned = self.pinned.copied()
        if self.pins_weights and self.can_copy(self.weights()):
            self.pinned_weights = {one: one.detach().clone() for one in self.weights()}

    def unpin(self) -> None:
        self.pinned, self.pinned_weights = None, {}

    def weights(self) -> list[Tensor]:
        """Those that a body can change, which sharded ones are not."""
        return self.parameters if isinstance(self.parts[""], nn.Module) else []

    def can_copy(self, tensors: list[Tensor]) -> bool:
        """Whether copies leave the body most of a GPU's free memory, and take little of a step."""
        on_host = sum(one.nbytes for one in tensors if not one.is_cuda)
        on_gpu = sum(one.nbytes for one in tensors) - on_host
        if on_gpu > CHEAP_COPY_BYTES:
            cached = torch.cuda.memory_reserved() - torch.cuda.memory_allocated()
            if on_gpu > (torch.cuda.mem_get_info()[0] + cached) // 4:
                return False
        return on_host <= CHEAP_COPY_BYTES + sum(one.nbytes for one in self.weights() if one.is_cpu)

    def restore(self, snapshot: Snapshot) -> None:
        for key, tree in snapshot.trees.items():
            self.parts[key].load_state_dict(tree)
        for group, saved in zip(self.optimizer.param_groups, snapshot.groups, strict=True):
            group.update(saved)

    def has_kept_tensors(self) -> bool:
        """Whether a save would now get the tensors from before the latest body."""
        if not self.pinned_weights and probe(self.weights()) != self.weights_probe:
            return False
        shared = (self.pinned or self.snapshot()).shared
        return not shared or probe(shared) == self.shared_probe

    def watch_changes(self) -> None:
        """A body that changes tensors and then waits, as to evaluate an EMA, will do so again."""
        self.pins_weights = self.pins_weights or probe(self.weights()) != self.weights_probe
        if not self.pins_shared and self.pinned and self.pinned.shared:
            self.pins_shared = probe(self.pinned.shared) != self.shared_probe

    def collect(self) -> dict[str, Any]:
        """Moves the tensors of all state dicts (trees) to `tensors`, and returns the skeleton."""
        pinned = self.pinned.trees if self.pinned else {}
        trees: Any = {key: pinned.get(key) or part.state_dict() for key, part in self.parts.items()}
        if self.pinned:
            groups = zip(trees["optimizer"]["param_groups"], self.pinned.groups, strict=False)
            trees["optimizer"]["param_groups"] = [now | before for now, before in groups]
        if self.pinned_weights and isinstance(model := self.parts[""], nn.Module):
            for key, tensor in model.state_dict(keep_vars=True).items():
                if isinstance(tensor, Tensor) and tensor in self.pinned_weights:
                    trees[""][key] = self.pinned_weights[tensor]
        by_index = trees["optimizer"]["state"]
        by_name = {self.names[i]: state for i, state in by_index.items() if type(i) is int}
        if shared := {key: state for key, state in by_index.items() if type(key) is not int}:
            trees["optimizer"][SHARED_STATE] = shared
        trees["optimizer"]["state"] = by_name
        extraction = Extraction(trees["optimizer"])
        for prefix in trees:
            trees[prefix] = map_leaves(trees[prefix], prefix, partial(extraction.take, prefix))
        self.tensors = extraction.tensors
        skeleton = {"trees": trees, "specs": extraction.specs, "fingerprint": self.fingerprint}
        optional = {"omitted": self.omitted, "subclasses": extraction.subclasses}
        return skeleton | {key: value for key, value in optional.items() if value}

    def entries(self, skeleton: dict[str, Any]) -> list[Entry]:
        return [
            Entry(name, str(dtype).removeprefix("torch."), shape, self.tensors[name].nbytes, own)
            for name, (dtype, shape, _strides, _on_cpu, own) in sorted(skeleton["specs"].items())
        ]

    def export(self) -> tuple[bytes, list[Entry]]:
        self.loading, self.opened = None, []
        skeleton, file = self.collect(), io.BytesIO()
        self.obstacles = restorable.find_obstacles(skeleton)
        torch.save(skeleton, file)
        self.obstacles += restorable.check_size(file.tell())
        return file.getvalue(), self.entries(skeleton)

    def begin_load(self, saved: bytes) -> list[Entry]:
        """Lists the tensors to fill. Existing ones are reused."""
        self.opened = []
        skeleton = restorable.load(saved)
        unmatched = skeleton["trees"].keys() ^ self.parts.keys()
        if differing := {key for key in unmatched if not key.startswith((LOOP, OPTIONAL))}:
            raise ValueError(f"only one of the script and the saved state has {sorted(differing)}")
        self.optimizer.state.clear()
        self.loading = skeleton
        self.unpin()
        own = self.collect()["specs"]
        for name, spec in skeleton["specs"].items():
            dtype, shape, strides, on_cpu, _in_model = spec
            is_setting = name.startswith(("optimizer.", "lr_scheduler."))
            if is_setting or name not in own or own[name][:2] != (dtype, shape):
                device = "cpu" if on_cpu else self.parameters[0].device
                tensor = torch.empty(shape, dtype=dtype, device=device)
                self.tensors[name] = tensor.as_strided(shape, strides) if strides else tensor
        return self.entries(skeleton)

    def open(self, name: str) -> Memory:
        tensor = self.tensors[name]
        contiguous = tensor.contiguous()
        if self.loading and contiguous is not tensor:
            self.opened.append((tensor, contiguous))
        return memory_of(contiguous)

    def end_load(self, step: int) -> None:
        while self.opened:
            tensor, contiguous = self.opened.pop()
            tensor.copy_(contiguous)
        skeleton, self.loading = self.loading, None
        assert skeleton is not None
        trees = fill(skeleton, self.tensors)
        keys = {uncompiled(key): key for key in self.parts[""].state_dict()}
        for key in list(trees[""]):
            trees[""][keys.get(uncompiled(key), key)] = trees[""].pop(key)
        # Changed hyperparameters replace the saved ones, and their schedule is replayed below.
        reconfigured = skeleton["fingerprint"] != self.fingerprint
        if reconfigured:
            initial = copy.deepcopy(self.hyperparameters)
            trees["optimizer"]["param_groups"], trees["lr_scheduler"] = initial
        by_name = trees["optimizer"]["state"]
        by_index = {i: by_name[name] for i, name in enumerate(self.names) if name in by_name}
        trees["optimizer"]["state"] = by_index | trees["optimizer"].pop(SHARED_STATE, {})
        for prefix, part in self.parts.items():
            if prefix == "" and isinstance(part, nn.Module) and is_quantized(part):
                # A quantized model saves scales that it does not load. They were filled in place.
                part.load_state_dict(trees[prefix], strict=trees[""].keys() != set(keys.values()))
            elif prefix in trees:
                part.load_state_dict(trees[prefix])
        # Optimizer.load_state_dict casts state to the parameter's dtype, which loses bits.
        for index, state in by_index.items():
            loaded = self.optimizer.state[self.parameters[index]]
            for key in state.keys() & loaded.keys():
                if isinstance(state[key], Tensor) and loaded[key].dtype != state[key].dtype:
                    loaded[key] = state[key]
        if reconfigured and self.scheduler:
            fast_forward(self.scheduler, self.first_step + step)
