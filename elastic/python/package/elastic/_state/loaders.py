"""Sends the script's changes of its dataset and collator to the loader's workers.

Stock PyTorch forks new workers for each epoch. These last for the whole job, because a fork during
training would inherit the tensor connections. So each step compares the script's objects, but only
a part of each large container, and each epoch reads those in full.
"""

import pickle

from .._data.batches import Batches
from . import entries, nodes
from .contents import Contents
from .reports import Reason
from .tracker import Tracker
from .walk import Bounds, Change, Walk


class LoaderState:
    def __init__(self, data: Batches, tracker: Tracker) -> None:
        """Must run before the loader workers fork, so that they inherit this object."""
        self.data = data
        self.tracker = tracker
        roots = {name: tracker.roots.get(name) for name in ("dataset", "collate_fn", "collator")}
        excluded = dict.fromkeys([*tracker.bounds.layers, id(tracker.state.optimizer)])
        bounds = Bounds(excluded, storages=tracker.bounds.storages)
        self.walk = Walk(roots, bounds, self.known({}))
        # The checksum of each large container as the workers have it, by `id`.
        self.checksums = self.read_containers(known={})
        self.epoch: object = None
        data.workers.on_change = self.receive

    def known(self, own: dict[int, nodes.Node]) -> Walk:
        """A walk to reuse: the tracker's nodes, whose checksums are verified, without its paths."""
        walk = Walk({}, Bounds())
        walk.nodes = own | self.tracker.walk.nodes
        return walk

    def read_containers(self, known: dict[int, int | None]) -> dict[int, int | None]:
        """The checksums of the values that the walk does not enter. It reads those not `known`."""
        contents, checksums = Contents(self.walk.bounds.excluded), {}
        by_path = {path: key for key, path in self.walk.paths.items()}
        for key, node in self.walk.nodes.items():
            if node.is_summarized or type(node) is nodes.Opaque:
                path = self.walk.paths[key]
                holders = {by_path.get(path[:end]) for end in range(1, len(path))}
                checksums[key] = known[key] if key in known else contents.read(node.value, holders)
        return checksums

    def send(self, epoch: object) -> None:
        """Runs before each step. `epoch` changes when a step has samples of another epoch."""
        if not self.data.num_workers:
            return
        previous = self.walk
        self.walk = Walk(previous.roots, previous.bounds, self.known(previous.nodes))
        changes = []
        for path, old, new in self.walk.changes_since(previous):
            # A change in place cannot be sent for a root, or for an object with only a checksum.
            if new is old and (len(path) == 1 or self.walk.nodes[id(new)].is_summarized):
                return self.data.bypass_workers()
            changes.append((path, new is old, [] if new is nodes.ABSENT else [new]))
        if changes:
            self.data.loading.clear()
            try:
                self.data.workers.send_change(pickle.dumps(changes, pickle.HIGHEST_PROTOCOL))
            except Exception:
                return self.data.bypass_workers()
        if epoch != self.epoch:
            self.epoch = epoch
            self.compare_containers()
        elif changes:
            self.checksums = self.read_containers(self.checksums)

    def compare_containers(self) -> None:
        before, self.checksums = self.checksums, self.read_containers(known={})
        edited = [key for key, now in self.checksums.items() if before.get(key, now) != now]
        for key in edited:
            # The tracker has missed the edit too, and a rank that joins or restarts will lack it.
            path, value = self.tracker.walk.paths.get(key), self.walk.nodes[key].value
            if path and path not in self.tracker.saved:
                self.tracker.lose(Change(path, value, value), Reason.NOT_SAVED)
        if edited:
            self.tracker.reports.flush()
            self.data.bypass_workers()

    def receive(self, changes: bytes) -> None:
        for path, is_in_place, values in pickle.loads(changes):
            value = values[0] if values else nodes.ABSENT
            node = self.walk.node_of(entries.get(self.walk, path))
            if is_in_place and node:
                node.write(type(node)(value).contents)
            else:
                entries.put(self.walk, path, value)
