"""Reads from the script's source what a statement does with the index of its process."""

import ast
import re
from types import FrameType

from .source import enclosing, place_of, statements

# `rows[rank::size]`, `rows.shard(size, rank)` and `rows.chunk(size)[rank]`, after `ast.unparse`.
DIVISION = r"\[{0}::|(\.shard|split_dataset_by_node)\(.*{0}|(chunk|split)\([^'].*\)\[{0}\]"
# A `DistributedSampler` gives all samples, whatever its rank.
HARMLESS = r"^(\w+\.)*(print|info|debug)\(|DistributedSampler\(|^if \S+ [=!]= 0:"


def may_divide(frame: FrameType, is_before_training: bool) -> bool:
    """Whether the frame, which asks for its rank, may divide work. Raises if it divides data."""
    parent, own = [ast.Module([], []), *enclosing(frame.f_code, frame.f_lineno)][-2:]
    if not isinstance(own, ast.stmt):
        return True
    rank = r"(\w+\.)*(process_index|get_rank\(\))"
    uses = [(rank, own)]
    if isinstance(own, ast.Assign):
        target, value = own.targets[0], own.value
        pairs = zip(*(getattr(one, "elts", [one]) for one in (target, value)), strict=False)
        names = [ast.unparse(name) for name, one in pairs if re.fullmatch(rank, ast.unparse(one))]
        later = [one for one in statements(parent) if one.lineno > own.lineno]
        uses += [(rf"\b{re.escape(name)}\b", one) for name in names for one in later]
    for pattern, statement in uses if is_before_training else ():
        # The code under a condition may never run.
        text = "" if hasattr(statement, "body") else ast.unparse(statement)
        if re.search(DIVISION.format(pattern), text):
            raise ValueError(
                f"{place_of(frame)}: the script divides data by the rank in `{text}`, but every "
                "process is rank 0 before training, so the other parts would never be used. "
                "elastic divides batches itself: give every process all of the data"
            )
    return not re.search(HARMLESS, ast.unparse(own).partition("\n")[0])
