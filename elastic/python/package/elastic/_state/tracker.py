"""Saves each slot that the script changes as training state, or says that it cannot.

A slot is a variable, attribute or item. Changes are found by comparing two snapshots (`Walk`).
A slot's path is the name of a root, then each name on the way. A resource is something that only
this process has set up, such as a folder, a connection or a handle (a file or a progress bar).
"""

import inspect
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from types import FrameType
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn

from .._base.tensors import tensors_in
from .._base.wire import decode, encode
from .._model.absent import storage_id, unguarded
from .._model.isolation import eager_modules
from .._model.state import OPTIONAL, State, uncompiled
from . import entries, local, nodes
from .entries import Entry
from .guards import is_guard, own_source
from .layers import Layers
from .liveness import live_variables
from .nodes import ABSENT, SCALARS
from .reports import DERIVED, Reason, Reports
from .restored import Restored, is_excluded
from .views import Locals, RequiresGrad, SomeAttributes, Variables
from .walk import Bounds, Change, Path, Walk, differences, is_handle

if TYPE_CHECKING:
    from .._training.weights import Weights

SLOTS = f"{OPTIONAL}slots"
# Large values are compared in full so rarely that it takes at most this share of the time.
CHECKING_SHARE = 0.01

Filter = Callable[[Change], bool]


def is_public_scalar(name: str, value: object) -> bool:
    return type(value) in SCALARS and not name.startswith("_")


class Tracker:
    weights: "Weights"  # `Script` sets it.

    def __init__(self, model: nn.Module, state: State) -> None:
        self.model = model
        self.state = state
        self.hooks = local.backward_hooks(model)
        self.reports = Reports()
        self.restored = Restored()
        # The names of the roots are part of the stored state.
        self.roots: dict[str, object] = {"": RequiresGrad(model)}
        self.bounds = Bounds()
        self.layers: Layers | None = None
        # The roots whose scalars are settings of the job, and never belong to one process.
        self.settings = {""}
        self.add_model("model", model)
        self.add_settings("config", getattr(model, "config", None))
        # Whether numbers are saved even if they change along with a resource, or in a micro-batch.
        self.keeps_numbers = False
        self.walk = Walk({}, self.bounds)
        self.resources = local.resources()
        self.steps = 0
        self.next_check = 0.0
        self.saved: dict[Path, Entry] = {}
        # The initial value of each changed slot, for a rollback.
        self.originals: dict[Path, Entry | None] = {}
        # The changed slots that are not saved, and the containers that micro-batches fill.
        self.lost: set[Path] = set()
        self.caches: set[Path] = set()
        # What this rank has changed in this step, and what only the main rank has changed.
        self.recent: dict[Path, Entry] = {}
        self.inherited: set[Path] = set()
        # While this is set, a load changes only settings.
        self.is_waiting = False

    def add_model(self, name: str, model: nn.Module) -> None:
        """Tracks a model's attributes, but not its tensors, which are training state already."""
        modules = {uncompiled(f"{name}.{path}."): one for path, one in eager_modules(model).items()}
        self.roots |= modules
        self.settings |= modules.keys()
        self.bounds.layers |= set(map(id, modules.values()))
        self.exclude(*model.parameters())
        with unguarded():
            for module in modules.values():
                names = module._buffers.keys() - module._non_persistent_buffers_set
                tensors = [module._parameters, *(module._buffers[name] for name in names)]
                self.bounds.storages |= {storage_id(one): one for one in tensors_in(tensors)}

    def add_settings(
        self, name: str, owner: object, is_wanted: Callable[[str, Any], bool] = is_public_scalar
    ) -> None:
        self.roots[name] = SomeAttributes(owner, f"{name}.", is_wanted)
        self.settings.add(name)

    def add_variables(self, frame: FrameType) -> None:
        """Tracks the variables that the loop in `frame` carries between its iterations."""
        module = frame.f_globals.get("__name__", "")
        nodes.own_packages.add(module.partition(".")[0])
        scopes: dict[str, Variables] = {module: Variables(frame.f_globals)}
        if frame.f_code.co_flags & inspect.CO_OPTIMIZED:
            scopes[f"{frame.f_code.co_name}()"] = Locals(frame)
            owner = frame.f_locals.get("self")
            if owner is not None:
                self.roots[type(owner).__name__] = owner
        for name, new in scopes.items():
            scope = self.roots.setdefault(name, new)
            if isinstance(scope, Variables):
                scope.live |= live_variables(frame.f_code, frame.f_lasti)

    def exclude(self, *objects: object) -> None:
        self.bounds.excluded |= {id(one): one for one in objects}

    def is_setting(self, change: Change) -> bool:
        root, *names = change.path
        return root in self.settings and len(names) == 1 and is_public_scalar(names[0], change.new)

    def is_temporary(self, path: Path) -> bool:
        root = self.roots.get(path[0])
        return isinstance(root, Variables) and path[1] not in root.live

    def begin_step(self) -> None:
        self.steps += 1
        self.recent = {}
        # Large values are also compared in full at steps 1, 2, 4, 8 and so on.
        if self.steps.bit_count() == 1:
            self.next_check = 0.0

    def look(self) -> Walk:
        """Takes a new walk without recording any change, and returns the previous walk."""
        previous = self.walk
        self.exclude(*self.state.parts.values(), *self.state.optimizer.param_groups)
        is_due = self.steps in (1, 2) or time.monotonic() >= self.next_check
        limit = nodes.MAX_CHECKED_BYTES if is_due else nodes.MAX_VALUE_BYTES
        if self.layers and self.layers.update():
            self.walk = Walk(self.roots, self.bounds, previous, limit, self.layers)
        else:
            self.walk = Walk(self.roots, self.bounds, previous, limit)
            self.layers = Layers(self.walk, self.roots, self.layers.busy if self.layers else set())
        self.resources = local.resources()
        if is_due:
            self.next_check = self.walk.time + (time.monotonic() - self.walk.time) / CHECKING_SHARE
        return previous

    def expand(self, changes: Iterable[Change], previous: Walk) -> Iterator[Change]:
        """Splits an object's replacement by one of the same class into changes of attributes."""
        waiting = list(changes)
        changed = {change.path for change in waiting}
        targets = {entry.alias or path for path, entry in self.saved.items() if self.walk.moved}
        prefixes = {path[:end] for path in targets for end in range(2, len(path) + 1)}
        # An object whose changes were saved under its old path is saved again under its new path.
        for key, path in self.walk.moved.items():
            if previous.paths[key] in prefixes and path not in changed and key in self.walk.nodes:
                if all(path[:end] not in changed for end in range(len(path))):
                    waiting.append(Change(path, None, self.walk.nodes[key].value))
                    changed.add(path)
        for change in waiting:
            old = previous.nodes.get(id(change.old))
            new = self.walk.nodes.get(id(change.new))
            is_new = self.walk.paths.get(id(change.new)) == change.path
            is_new = is_new and id(change.new) not in previous.paths
            is_new = is_new and id(change.old) not in self.walk.paths
            is_object = isinstance(new, nodes.Attributes | nodes.Function)
            if is_new and new and is_object and type(old) is type(new):
                if type(change.old) is type(change.new):
                    inner = differences(old, new)
                    waiting += [Change((*change.path, name), *both) for name, *both in inner]
                    continue
            yield change

    def record(self, is_ignored: Filter = lambda _: False) -> list[Change]:
        """Saves what has changed since the last walk, and warns of what cannot be saved."""
        before = self.resources
        previous = self.look()
        acquired = set(self.resources - before)
        found: list[tuple[Change, Entry]] = []
        for change in self.expand(self.walk.changes_since(previous), previous):
            path = change.path
            self.restored.remember(path, change.old)
            if change.new is ABSENT and isinstance(self.roots[path[0]], Variables) and not path[2:]:
                self.end_scope(path)
            elif is_excluded(path) or is_ignored(change):
                continue
            elif update := self.weights.update(change):
                found.append(update)
            elif is_handle(change.new):
                acquired |= {"handle"} if local.is_opened(change) else set()
            elif path in self.saved or not local.is_clock(change, previous.time):
                was_replaced = path in self.saved and self.saved[path].is_replaced
                entry = entries.entry_of(self.walk, change, was_replaced)
                if entry := self.weights.choose(change, previous, entry):
                    found.append((change, entry))
                elif self.lose(change, Reason.NOT_SAVED):
                    acquired.add("object")
        flags = (one for one, _ in found if type(one.new) is bool and one.path not in self.saved)
        if any(flags) and self.has_hidden_effects(previous):
            # This kind of resource keeps only booleans from being saved.
            acquired.add(local.MINOR)
        room = nodes.MAX_SAVED_BYTES - sum(len(one.data) for one in self.saved.values())
        for change, entry in sorted(found, key=lambda pair: bool(pair[1].alias)):
            path = change.path
            room -= len(entry.data) - len(self.saved.get(path, entries.DELETED).data)
            is_dangling = entry.alias in self.lost and entry.alias not in self.saved
            if is_dangling or (room < 0 and type(change.new) not in SCALARS):
                self.lose(change, Reason.NOT_SAVED)
            elif (is_suspect := self.may_stand_for(change, acquired)) and is_guard(change):
                self.lose(change, Reason.LOCAL)
            else:
                if is_suspect and (
                    type(change.new) is not int or path[-1] in own_source().deciding
                ):
                    self.reports.add(Reason.MAYBE_LOCAL, self.walk, path)
                self.save(change, entry, previous)
        for value in self.walk.uninspected:
            if self.walk.paths[id(value)] not in self.lost:
                self.lose(Change(self.walk.paths[id(value)], value, value), Reason.NOT_INSPECTED)
        self.reports.flush()
        return [change for change, _ in found]

    def has_hidden_effects(self, previous: Walk) -> bool:
        """Whether the script has added a hook for gradients, or changed a library's object."""
        hooks = self.hooks
        self.hooks = local.backward_hooks(self.model)
        opaque = (item for item in self.walk.nodes.items() if type(item[1]) is nodes.Opaque)
        has_changed = any(previous.nodes.get(key, node) is not node for key, node in opaque)
        return has_changed or hooks != self.hooks

    def may_stand_for(self, change: Change, resources: set[str]) -> bool:
        """Whether the value may mean "`resources` are set up", so others would skip that set-up."""
        kind = type(change.new)
        if change.path in self.saved or self.is_setting(change) or self.is_temporary(change.path):
            return False
        if kind is bool:
            return bool(resources)
        is_counter = kind is int and not self.keeps_numbers
        is_object = change.new is not change.old and nodes.is_own(kind.__module__)
        if change.path in self.lost and is_counter:
            return True
        return bool(resources - {local.MINOR}) and (kind is str or is_counter or is_object)

    def save(self, change: Change, entry: Entry, previous: Walk) -> None:
        path = change.path
        if path not in self.originals:
            self.originals[path] = entries.entry_of(previous, Change(path, change.new, change.old))
        self.saved[path] = entry
        if id(change.old) in previous.nodes:
            self.forget(path, keeps_prefix=True)
        self.inherited.discard(path)
        if not self.is_temporary(path):
            self.recent[path] = entry

    def forget(self, prefix: Path, keeps_prefix: bool = False) -> None:
        for path in [path for path in self.saved if path[: len(prefix)] == prefix]:
            if not (keeps_prefix and path == prefix):
                del self.saved[path]

    def end_scope(self, prefix: Path) -> None:
        """Forgets a variable that has left its scope. A later one with its name is unrelated."""
        self.forget(prefix)
        for path in [path for path in self.originals if path[: len(prefix)] == prefix]:
            del self.originals[path]

    def lose(self, change: Change, reason: Reason) -> bool:
        """Marks a slot as unsaved. Returns whether it warns: once, not of caches or `state=`."""
        node = self.walk.nodes.get(id(change.new))
        if node and node.is_summarized and reason is Reason.NOT_SAVED:
            node.is_abandoned = not self.weights.may_save_later(change)
        self.forget(change.path)
        if change.path in self.lost or len(self.lost) > nodes.MAX_ITEMS:
            return False
        self.lost.add(change.path)
        if self.weights.needs_no_saving(change):
            return False
        self.reports.add(reason, self.walk, change.path)
        return True

    def is_unshared(self, change: Change, walk: Walk, since: float) -> bool:
        """Whether a change on only some ranks needs a warning. Caches and timers need none."""
        if isinstance(change.new, dict) and change.new is change.old:
            if change.path in self.caches and len(change.new) > nodes.MAX_ENTERED:
                self.exclude(change.new)
            # A dict that has changed in place is judged by its newest value.
            change = Change((*change.path, ""), ABSENT, next(reversed(change.new.values()), 0))
        if local.is_cache(change):
            is_item = isinstance(entries.get(walk, change.path[:-1]), dict)
            self.caches.add(change.path[:-1] if is_item else change.path)
            return False
        is_activation = isinstance(change.new, Tensor) and change.new.grad_fn is not None
        is_harmless = is_activation or is_handle(change.new) or self.is_temporary(change.path)
        is_harmless |= walk.label(change.path).endswith(DERIVED)
        return not (is_harmless or is_excluded(change.path) or local.is_timer(change, since))

    def check(self) -> None:
        """Runs after a step's micro-batches, and warns of the slots that they have changed."""
        previous = self.walk

        def is_ignored(change: Change) -> bool:
            if not self.is_unshared(change, self.walk, previous.time):
                return True
            self.weights.check_unshared(change, previous)
            self.reports.add(Reason.UNSHARED, self.walk, change.path)
            return not self.keeps_numbers or isinstance(change.new, bool | str)

        self.record(is_ignored)

    def check_layers(self, reason: Reason) -> None:
        """Warns of the model's attributes that were set since the last walk."""
        for key in self.bounds.layers & self.walk.nodes.keys():
            node = self.walk.nodes[key]
            module = type(node.value).__module__
            if (nodes.is_own(module) or module.startswith("torch.nn")) and not node.is_current():
                for name, old, new in differences(node, nodes.Layer(node.value)):
                    change = Change((*self.walk.paths[key], name), old, new)
                    if name != "training" and self.is_unshared(change, self.walk, self.walk.time):
                        self.reports.add(reason, self.walk, change.path)

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """Ignores changes in the block: the loader's start of an epoch, which each process runs."""
        self.next_check = 0.0
        self.record()
        yield
        self.look()

    def state_dict(self) -> dict[str, Any]:
        initial = {path: one for path, one in self.restored.initial.items() if path in self.saved}
        stale = sorted(self.restored.stale)
        slots = {"entries": encode(self.saved), "initial": encode(initial), "stale": stale}
        return slots | self.weights.state_dict()

    def load_state_dict(self, state: Mapping[str, Any], /) -> None:
        # 0.4.0 stored only the entries.
        self.restored.read_stale(state.get("stale", []))
        self.restored.initial |= decode(state["initial"]) if "initial" in state else {}
        self.weights.trees = dict(state.get("tensors", {}))
        self.load({path: Entry(*one) for path, one in decode(state["entries"]).items()})

    def load(self, saved: dict[Path, Entry]) -> None:
        """Restores `saved`. Slots that only changed after that state get their initial values."""
        later = self.saved.keys() - saved.keys()
        reverted = [
            (path, original)
            for path, original in reversed(self.originals.items())
            if original and any(path[: end + 1] in later for end in range(len(path)))
        ]
        for path, original in sorted(reverted, key=lambda item: bool(item[1].alias)):
            entries.apply(self.walk, path, original)
        self.saved = saved
        self.inherited = set()
        self.apply(saved)

    def apply(self, paths: Iterable[Path]) -> None:
        """Gives these slots their saved values."""
        self.look()
        wanted = {path for path in paths if path[0] in self.settings or not self.is_waiting}
        self.saved = {path: one for path, one in self.saved.items() if not is_excluded(path)}
        chosen = [(path, entry) for path, entry in self.saved.items() if path in wanted]
        for path, entry in chosen:
            if path in self.originals:
                continue
            root = self.roots.get(path[0])
            is_pending = root is None or isinstance(root, Variables) and path[1] not in root.read()
            self.restored.remember(path, old := entries.get(self.walk, path))
            if not is_pending:
                if not self.is_temporary(path):
                    self.restored.compare(path, self.walk)
                is_replaced = entry.is_replaced or not entry.into
                unchanged = Change(path, old, old)
                self.originals[path] = entries.entry_of(self.walk, unchanged, is_replaced)
        for path, entry in sorted(chosen, key=lambda item: (bool(item[1].alias), len(item[0]))):
            self.weights.apply(self.walk, path, entry)
        self.look()

    def note_restored(self, paths: Iterable[Path]) -> None:
        """Records that these slots have values from another process."""
        for path in paths:
            if path in self.saved and not self.is_temporary(path) and path[-1] != "training":
                self.restored.entries[path] = self.saved[path]
                self.restored.names.add(self.walk.label(path))

    def digests(self) -> dict[str, str]:
        """The checksum of each slot that training has changed, by the slot's name."""
        paths = sorted({*self.saved, *self.lost}, key=repr)
        values = {path: entries.get(self.walk, path) for path in paths}
        return {
            self.walk.label(path): repr(self.walk.checksum(value))
            for path, value in values.items()
            if not (self.is_temporary(path) or self.walk.label(path) in self.reports.rank_dependent)
        }
