"""Liveness analysis of bytecode: finds the variables that a loop carries between iterations."""

import dis
from functools import lru_cache
from types import CodeType

ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE")
JUMPS = ("JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_ABSOLUTE")
VARIABLES = {"FAST", "NAME", "GLOBAL", "DEREF", "CLOSURE"}


@lru_cache(8192)
def globals_of(code: CodeType) -> tuple[str, ...]:
    """The globals that a function and its nested functions use."""
    names = {one.argval for one in dis.get_instructions(code) if one.opname.endswith("_GLOBAL")}
    nested = (globals_of(one) for one in code.co_consts if isinstance(one, CodeType))
    return tuple(sorted(names.union(*nested)))


def accesses(instruction: dis.Instruction) -> list[tuple[str, bool]]:
    """The variables that the instruction uses, in order, and whether it reads each."""
    words = instruction.opname.split("_")
    argument = instruction.argval
    if isinstance(argument, CodeType):
        return [(name, True) for name in globals_of(argument)]
    if VARIABLES.isdisjoint(words) or "CLEAR" in words:
        return []
    reads = [word == "LOAD" for word in words if word in ("LOAD", "STORE", "DELETE")]
    return list(zip(argument if isinstance(argument, tuple) else [argument], reads, strict=False))


@lru_cache(64)
def live_variables(code: CodeType, offset: int) -> frozenset[str]:
    """The variables that the code after `offset` may read before it assigns them.

    Each `for` loop is assumed to run at least once.
    """
    instructions = list(dis.get_instructions(code))
    index_of = {one.offset: index for index, one in enumerate(instructions)}
    live: set[str] = set()
    # For each instruction that was reached, the variables that every path to it has assigned.
    assigned_at: dict[int, frozenset[str]] = {}
    start = sum(one.offset <= offset for one in instructions)
    waiting = [(start, frozenset[str]())]
    while waiting:
        index, assigned = waiting.pop()
        known = assigned_at.get(index)
        if index >= len(instructions) or (known is not None and known <= assigned):
            continue
        assigned = assigned_at[index] = assigned if known is None else assigned & known
        instruction = instructions[index]
        for name, is_read in accesses(instruction):
            if not is_read:
                assigned |= {name}
            elif name not in assigned:
                live.add(name)
        if instruction.opname == "GET_ITER":
            # Skip the first `FOR_ITER`, and with it the jump that an empty loop would take.
            following = next(one for one in instructions[index + 1 :] if "_ARG" not in one.opname)
            index = index_of[following.offset] if following.opname == "FOR_ITER" else index
        is_jump = instruction.opcode in (*dis.hasjrel, *dis.hasjabs)
        if is_jump and not instruction.opname.startswith("SETUP"):
            waiting.append((index_of[instruction.argval], assigned))
        if not instruction.opname.startswith((*ENDS, *JUMPS)):
            waiting.append((index + 1, assigned))
    # No jump leads to an exception handler. Its own temporaries are assigned first.
    seen = set[str]().union(*assigned_at.values())
    for instruction in instructions[start:]:
        for name, is_read in accesses(instruction):
            if is_read and name not in seen:
                live.add(name)
            seen.add(name)
    return frozenset(live)
