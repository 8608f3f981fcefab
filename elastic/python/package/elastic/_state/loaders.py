"""Sends the script's changes of its dataset and collator to the loader's workers."""

import pickle

from .._data.batches import Batches
from . import entries, nodes
from .tracker import Tracker
from .walk import Bounds, Walk


class LoaderState:
    def __init__(self, data: Batches, tracker: Tracker) -> None:
        """Must run before the loader workers fork, so that they inherit this object."""
        self.data = data
        self.tracker = tracker
        roots = {name: tracker.roots.get(name) for name in ("dataset", "collate_fn", "collator")}
        excluded = dict.fromkeys([*tracker.bounds.layers, id(tracker.state.optimizer)])
        bounds = Bounds(excluded, storages=tracker.bounds.storages)
        self.walk = Walk(roots, bounds, self.known({}))
        data.workers.on_change = self.receive

    def known(self, own: dict[int, nodes.Node]) -> Walk:
        """A walk to reuse: the tracker's nodes, whose checksums are verified, without its paths."""
        walk = Walk({}, Bounds())
        walk.nodes = own | self.tracker.walk.nodes
        return walk

    def send(self) -> None:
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
                self.data.bypass_workers()

    def receive(self, changes: bytes) -> None:
        for path, is_in_place, values in pickle.loads(changes):
            value = values[0] if values else nodes.ABSENT
            node = self.walk.node_of(entries.get(self.walk, path))
            if is_in_place and node:
                node.write(type(node)(value).contents)
            else:
                entries.put(self.walk, path, value)
