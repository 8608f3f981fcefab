"""Kinds of state and their owners. A cell is one kind in one owner, under a unique name.

state_survey.tsv lists the public programs in which the common ones were found.
"""

from collections import defaultdict
from typing import NamedTuple

from loops import indent


class Kind(NamedTuple):
    """Source code, in which `$` is the cell. A change that is lost or repeated alters `value`."""

    initial: str
    change: str
    value: str = "$"


KINDS = {
    "flag": Kind("False", "if now == 3: $ = True"),
    "late_flag": Kind("False", "if now == 9: $ = True"),
    "optional": Kind("None", "if now == 3: $ = 0.5"),
    "cleared": Kind("5", "if now == 3: $ = None"),
    "created": Kind("None; del $", "if now == 3: $ = 0.5"),
    "enum": Kind("Phase.WARMUP", "if now == 3: $ = Phase.DECAY"),
    "function": Kind("math.sin", "if now == 3: $ = math.cos", "$(0)"),
    "int": Kind("0", "$ += 1"),
    "float": Kind("1.0", "$ *= 0.9"),
    "string": Kind("''", "$ += 'a'"),
    "tuple": Kind("(0, 1)", "$ = ($[1], sum($) % 9973)"),
    "list": Kind("[]", "$.append(len($))"),
    "list_item": Kind("[0, 0]", "$[1] += 1"),
    "dict": Kind("{'count': 0}", "$['count'] += 1"),
    "defaultdict": Kind("collections.defaultdict(list)", "$['losses'].append(1)"),
    "deque": Kind("collections.deque([0, 1], 2)", "$.append($[-1] + 1)"),
    "set": Kind("set()", "$.add(len($))", "sorted($)"),
    "scalar": Kind("torch.tensor(0)", "$ += 1"),
    "tensor": Kind("torch.zeros(3)", "$ = $ + 1"),
    # A write through `data` does not count in the tensor's version.
    "tensor_data": Kind("torch.zeros(3)", "$.data[1] += 1"),
    "array": Kind("np.zeros(3)", "$[1] += 1"),
    "python_rng": Kind("random.Random(1)", "$.random()", "$.random()"),
    "numpy_rng": Kind("np.random.default_rng(1)", "$.random()", "$.random()"),
    "torch_rng": Kind(
        "torch.Generator().manual_seed(1)",
        "torch.rand(1, generator=$)",
        "torch.rand(1, generator=$).item()",
    ),
    "iterator": Kind("iter(range(10_000))", "next($)", "next($)"),
    "cycle": Kind("itertools.cycle(range(997))", "next($)", "next($)"),
    "generator": Kind("count_up()", "next($)", "next($)"),
    "meter": Kind("Meter()", "$.update(0.5)", "($.total, $.count)"),
    "shared_value": Kind("multiprocessing.Value('i', 0)", "$.value += 1", "$.value"),
    "ema": Kind("frozen_layer()", "$.weight.data.lerp_(torch.ones(1), 0.01)", "$.weight.item()"),
    "mode": Kind("nn.Dropout()", "if now == 3: $.eval()", "$.training"),
}
# One value of a tensor or an array changes, which a sample would miss. A long list or dict is
# compared only by its start and a sample, so that a dataset in memory costs little.
LARGE_KINDS = {
    "long_list": Kind("list(range(2_000_000))", "$[1_000_000:] = $[:999_999:-1]", "$[1_234_567]"),
    "long_dict": Kind("dict.fromkeys(range(200_000), 0)", "$[12_345] += 1", "$[12_345]"),
    "deep_list": Kind("nest(100)", "innermost($)[0] += 1", "innermost($)"),
    "large_tensor": Kind("torch.zeros(20_000_000)", "$[1_234_567] += 1", "$[1_234_567]"),
    "large_array": Kind("np.zeros(10_000_000)", "$[1_234_567] += 1", "$[1_234_567]"),
}

# The expression for a cell, in which `$` is its name.
OWNERS = {
    "local": "$",
    "global": "$",
    "closure": "$",
    "imported_function": "$",
    "module": "other_module.$",
    "self": "self.$",
    "nested": "self.outer.inner.$",
    "namespace": "namespace.$",
    "dataclass": "record.$",
    "slots": "slotted.$",
    "class": "Shared.$",
    "function": "helper.$",
    "dict": "table['$']",
    "list": "holders[0].$",
    "model": "net.$",
    "layer": "net.layers[0].$",
    "dataset": "dataset.$",
    "collator": "collator.$",
    "library_object": "sampler.$",
    "callback": "callback.$",
    "trainer": "trainer.$",
}
ONLY_IN_HF = ("callback", "trainer")
# The loop reaches these owners only through the functions that it calls.
INDIRECT = ("closure", "imported_function")

DEFINITIONS = """
import other_module
from imported import *

class Shared:
    pass

def helper():
    pass
"""
INSTANCES = """
self.outer = Plain()
self.outer.inner = types.SimpleNamespace()
namespace = argparse.Namespace()
record = Record()
slotted = Slotted()
table = {}
holders = [Plain()]
sampler = torch.utils.data.SequentialSampler(range(4))
"""
IMPORTS = """
import collections, itertools, math, multiprocessing, random
import numpy as np
from state_parts import *
"""


class Cell(NamedTuple):
    kind: str
    owner: str

    @property
    def name(self) -> str:
        return f"cell_{self.kind}_in_{self.owner}"

    def code(self, action: str) -> str:
        kind = (KINDS | LARGE_KINDS)[self.kind]
        read = "try: $\nexcept UNBOUND: "
        actions = {
            "create": f"$ = {kind.initial}",
            "change": f"{read}pass\n{kind.change}",
            "require": f"{read}append('missing.txt', '{self.name}')",
            "report": f"try: values['{self.name}'] = repr({kind.value})\nexcept UNBOUND: pass",
        }
        return actions[action].replace("$", OWNERS[self.owner].replace("$", self.name))


def all_cells(front_end: str) -> list[Cell]:
    owners = [owner for owner in OWNERS if front_end == "hf" or owner not in ONLY_IN_HF]
    cells = [Cell(kind, owner) for kind in KINDS for owner in owners]
    # These would be weights and layers of the trained model.
    layers = [Cell(kind, owner) for kind in ("ema", "mode") for owner in ("model", "layer")]
    return [cell for cell in cells if cell not in layers]


def declare(keyword: str, cells: list[Cell]) -> str:
    return "".join(f"{keyword} {cell.name}\n" for cell in cells)


def generate(cells: list[Cell], place: str) -> tuple[dict[str, str], dict[str, str]]:
    """Returns the code for the places of a program, and the files that it imports."""
    owned = defaultdict(list)
    for cell in cells:
        owned[cell.owner].append(cell)
    parameters = {"create": "", "change": "now", "require": "", "report": "values"}

    def functions(owner: str, keyword: str) -> str:
        return "\n".join(
            f"def {action}_{owner}({parameter}):\n"
            + indent(declare(keyword, owned[owner]), *(cell.code(action) for cell in owned[owner]))
            for action, parameter in parameters.items()
        )

    def statements(action: str) -> str:
        lines = [cell.code(action) for cell in cells if cell.owner not in INDIRECT]
        return "\n".join(lines + [f"{action}_{owner}({parameters[action]})" for owner in INDIRECT])

    def fields(owner: str, suffix: str = "") -> str:
        return "\n".join(f"{cell.name}: object{suffix}" for cell in owned[owner])

    closures = ", ".join(f"{action}_closure" for action in parameters)
    module = [
        DEFINITIONS,
        "@dataclasses.dataclass\nclass Record:",
        indent(fields("dataclass", " = dataclasses.field(init=False)")),
        f"class Slotted:\n    __slots__ = {[cell.name for cell in owned['slots']]}",
        "def make_closures():",
        indent(fields("closure"), functions("closure", "nonlocal"), f"return {closures}"),
        f"{closures} = make_closures()",
    ]
    code = {
        "module": "\n".join(module),
        "globals": declare("global", owned["global"]),
        f"{place}_scope": declare("global", owned["global"]) + declare("nonlocal", owned["local"]),
        "setup": INSTANCES,
        "end": statements("report"),
    }
    if place == "main_setup":
        code["main_setup"] = statements("create")
        code["main"] = statements("require")
    else:
        code["setup"] += statements("create")
        code[place] = statements("change")
    imported = IMPORTS + functions("imported_function", "global")
    return code, {"other_module.py": "", "imported.py": imported}
