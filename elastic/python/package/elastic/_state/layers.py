"""Compares the models' layers in bulk, so that a walk visits only the script's other objects."""

from typing import TYPE_CHECKING, Any

from .._base.copies import Copies
from .nodes import Layer, Node

if TYPE_CHECKING:
    from .walk import Path, Walk

# The containers that `Layer.read` looks into, besides the module's attributes.
LAYER_TABLES = ("_buffers", "_non_persistent_buffers_set", "_forward_hooks", "_forward_pre_hooks")


def tables_of(node: Node) -> list[Any]:
    """The containers that must change for the node to be outdated."""
    if type(node) is not Layer:
        return [node.value]
    return [vars(node.value), *(node.contents[name] for name in LAYER_TABLES)]


def links_of(node: Node) -> list[object]:
    return [*map(id, tables_of(node)), *((key, name) for key, name, _ in node.children)]


class Layers:
    """A walk's nodes for the layers and their plain containers, for later walks to reuse."""

    def __init__(self, walk: "Walk", roots: dict[str, object], busy: set[int]) -> None:
        """`busy` has the objects to leave out, because the script changes what they hold."""
        self.busy = busy
        still = {key: node for key, node in walk.nodes.items() if key not in busy}
        self.nodes: dict[int, Node] = {key: one for key, one in still.items() if type(one) is Layer}
        self.other_roots = {name: one for name, one in roots.items() if id(one) not in self.nodes}
        # What else the layers hold. A walk visits each, unless it has found it elsewhere.
        self.held: list[tuple[int, object, Path]] = []
        shared: dict[int, tuple[int, object, Path]] = {}
        waiting = list(self.nodes)
        for key in waiting:
            for child_key, name, child in walk.nodes[key].children:
                node, path = still.get(child_key), (*walk.paths[key], name)
                if child_key in walk.bounds.excluded or child_key in self.nodes:
                    continue
                if walk.paths.get(child_key) != path:
                    shared.setdefault(child_key, (child_key, child, path))
                elif node and type(child) in (dict, list, tuple, set) and not node.is_summarized:
                    self.nodes[child_key] = node
                    waiting.append(child_key)
                else:
                    self.held.append((child_key, child, path))
        self.held += shared.values()
        self.paths = {key: walk.paths[key] for key in self.nodes}
        tables = [(key, one) for key, node in self.nodes.items() for one in tables_of(node)]
        # The paths also depend on where a walk starts and stops.
        tables += [(0, roots), (0, walk.bounds.excluded)]
        self.owners = [key for key, _ in tables]
        self.copies = Copies([table for _, table in tables])

    def update(self) -> bool:
        """Renews the layers whose scalars have changed. Any other change needs a full walk."""
        positions = self.copies.changed()
        self.copies = self.copies.renewed(positions)
        changed = {self.owners[at] for at in positions}
        for key in changed & self.nodes.keys():
            old = self.nodes[key]
            if type(old) is Layer and links_of(new := Layer(old.value)) == links_of(old):
                self.nodes[key] = new
            else:
                self.busy.add(key)
        return 0 not in changed and self.busy.isdisjoint(changed)
