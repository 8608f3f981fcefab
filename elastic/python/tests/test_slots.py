"""A second process that loads the saved slots has the objects of the first, or they are named."""

import os
import sys
import types
import weakref
from collections import Counter
from pathlib import Path

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

PRELUDE = """
import collections, copy, dataclasses, os, subprocess, time, numpy, torch

@dataclasses.dataclass
class Meter:
    count: int = 0

class Records(list):
    pass
"""


def start(setup, monkeypatch):
    from elastic._model.state import State
    from elastic._state.tracker import Tracker
    from elastic._training.weights import Weights

    script = types.ModuleType("script")
    script.__file__ = os.path.abspath("script.py")
    script.model = torch.nn.Linear(1, 1)
    monkeypatch.setitem(sys.modules, "script", script)
    # Otherwise the tests' own source would count as the script's.
    monkeypatch.setattr("elastic._state.guards.is_own", "script".__eq__)
    exec(PRELUDE + setup, vars(script))
    model = script.model
    tracker = Tracker(model, State(model, torch.optim.SGD(model.parameters()), None, {}, None))
    tracker.weights = Weights(tracker)
    tracker.roots["script"] = script
    tracker.look()
    return script, tracker


def train(setup, steps, monkeypatch):
    Path("script.py").write_text("\n".join([setup, *steps]))
    script, tracker = start(setup, monkeypatch)
    for step in steps:
        exec(step, vars(script))
        tracker.next_check = 0
        tracker.record()
    return script, tracker


@pytest.mark.parametrize(
    ("setup", "steps", "result"),
    [
        ("d = {'x': []}; c = None", ["c = d['x']", "c.append(1)", "c = None"], "d, c"),
        ("a = [1]; b = None", ["b = a", "a.append(2)"], "a, a is b"),
        ("a = [1]; b = None", ["b = a", "a = [3]", "b.append(2)"], "a, b"),
        ("a = [1]; b = [2]", ["a, b = b, a", "a.append(3)"], "a, b"),
        ("best = now = Meter()", ["now = Meter(5)"], "best, now"),
        ("now = best = Meter()", ["now.count = 1", "now = Meter(5)"], "best, now"),
        ("d = {}", ["d['a'] = []", "d['b'] = []", "d['a'].append(1)"], "d"),
        ("d = {'a': 1, 'b': 2}", ["d['a'] = d.pop('a')"], "d"),
        ("d = {model.bias: [0]}", ["d[model.bias][0] += 1"], "list(d.values())"),
        ("r = Records(); r.best = 0", ["r.best = 2; r.append(1)"], "r, r.best"),
        ("best = None", ["best = copy.deepcopy(model.state_dict())"], "best"),
        ("q = None", ["q = collections.deque([1], 2)", "q.extend([2, 3])"], "q"),
        ("f = g = lambda: 1\nh = lambda: 2", ["f = h"], "f()"),
        ("def f(*, seen=[]): return seen", ["f().append(1)"], "f()"),
        ("done = False", ["os.makedirs('.', exist_ok=True); done = True"], "done"),
        ("done = False", ["os.environ['X'] = ''; del os.environ['X']; done = True"], "done"),
    ],
)
def test_a_load_and_a_rollback_give_the_same_objects(setup, steps, result, monkeypatch):
    first, tracker = train(setup, steps, monkeypatch)
    assert not tracker.reports.named
    second, other = start(setup, monkeypatch)
    initial = other.state_dict()
    before = repr(eval(result, vars(second)))
    other.load_state_dict(tracker.state_dict())
    assert repr(eval(result, vars(second))) == repr(eval(result, vars(first))) != before
    if "lambda" not in setup:
        other.load_state_dict(initial)
        assert repr(eval(result, vars(second))) == before


@pytest.mark.parametrize(
    "effect",
    [
        "log = open('log', 'w')",
        "os.mkdir('samples')",
        "subprocess.run('true')",
        "os.putenv('PHASE', 'decay')",
        "os.environ['PATH'] = os.environ['PATH'].removesuffix(':warmup')",
        "del os.environ['PHASE']",
        "model.bias.register_hook(lambda gradient: gradient)",
        "model.register_forward_hook(lambda *_: None)",
        "parser.prog = 'other'",
    ],
)
def test_a_flag_for_something_of_one_process_is_named_and_not_sent(effect, monkeypatch):
    start("", monkeypatch)  # From now on, changes of the environment are watched.
    monkeypatch.setenv("PATH", os.environ["PATH"] + ":warmup")
    monkeypatch.setenv("PHASE", "warmup")
    setup = "import argparse; parser = argparse.ArgumentParser(); done = False"
    _, tracker = train(setup, [f"if not done: {effect}; done = True"], monkeypatch)
    second, other = start(setup, monkeypatch)
    other.load_state_dict(tracker.state_dict())
    assert "script.done" in tracker.reports.named
    assert second.done is False


OPEN = "log = open('log', 'w')"


def after_load(setup, step, result, monkeypatch):
    """The value in a second process, and the names in the first one's warnings by reason."""
    from elastic._state.reports import Reports

    monkeypatch.setattr(Reports, "flush", lambda _: None)
    _, tracker = train(setup, [step], monkeypatch)
    second, other = start(setup, monkeypatch)
    other.load_state_dict(tracker.state_dict())
    return eval(result, vars(second)), [reason.name for reason in tracker.reports.pending]


@pytest.mark.parametrize(
    ("setup", "step"),
    [
        ("x = 0", f"if x == 0: {OPEN}\nx += 1"),
        ("x = 0", f"if x >= 0: {OPEN}; x += 100"),
        ("x = True", f"if x: {OPEN}\nx = False"),
        ("x = ''", f"if x != 'a': {OPEN}; x = 'a'"),
        ("x = False", f"first = not x\nif first: {OPEN}\nx = True; del first"),
        ("x = False", f"seen = x\nif not seen: {OPEN}\nx = True"),
        ("x = False\ndef is_ready(): return x", f"if not is_ready(): {OPEN}\nx = True"),
        ("x = 0\nis_first = lambda: x < 1", f"if is_first(): {OPEN}\nx += 1"),
        ("x = False\ndef make():\n if x: return\n os.mkdir('a')", "make(); x = True"),
        ("x = {}", "for key in 'a':\n if key not in x: os.mkdir(key)\n x[key] = True"),
        ("x = {}", "if not x.get('made'): os.mkdir('a')\nx['made'] = True"),
        ("x = Meter()", f"if x.count < 1: {OPEN}\nx.count += 1"),
    ],
)
def test_a_guard_stays_with_its_process(setup, step, monkeypatch):
    initial = start(setup, monkeypatch)[0].x
    value, reasons = after_load(setup, step, "repr(x)", monkeypatch)
    assert (value, reasons) == (repr(initial), ["LOCAL"])


@pytest.mark.parametrize(
    ("setup", "step", "expected"),
    [
        ("x = 0", "x += 4; print(x / 2)", 4),
        ("x = 0", "if x % 100 == 0: pass\nx += 1", 1),
        ("x = 0\ndef make(calls):\n if calls: return", "make(x); x += 1", 1),
        ("x = False", "x = True\nif x: weight = 1", True),
        ("x = False\ndef make(done):\n if done: return", "make(x); x = True", True),
        ("x = 'warmup'", "x = 'decay'", "decay"),
    ],
)
def test_other_values_are_sent_and_named_if_they_decide(setup, step, expected, monkeypatch):
    value, reasons = after_load(setup, f"{step}\nos.mkdir('save'); {OPEN}", "x", monkeypatch)
    assert (value, reasons) == (expected, [] if expected == 4 else ["MAYBE_LOCAL"])


@pytest.mark.parametrize(
    ("value", "file", "expected"),
    [
        (["out/step-1"], "out/step-1/model.pt", True),
        (["step-1"], "out/step-1", True),
        ("stage2", "data/stage2/shard.bin", False),
        ({"data": 1}, "data/shard.bin", False),
    ],
)
def test_only_a_path_or_a_file_s_name_counts_as_stale(value, file, expected):
    from elastic._base.wire import encode
    from elastic._state.entries import Entry
    from elastic._state.restored import mentions

    missing = [one.absolute() for one in (Path(file), *Path(file).parents[:-1])]
    assert mentions(("script", "x"), Entry(encode(value)), missing) == expected


def test_a_per_process_variable_is_neither_sent_nor_named(monkeypatch):
    import elastic

    monkeypatch.setattr("elastic._state.restored.excluded", set())
    elastic.per_process("meter.count", "files", "large")
    setup = "meter = Meter(); files = {'a': []}; large = [0] * 20_000; sent = 0"
    step = "meter.count += 1; files['a'].append(1); large.append(0); sent += 1"
    result = after_load(setup, step, "meter.count, files, sent", monkeypatch)
    assert result == ((0, {"a": []}, 1), [])
    with pytest.raises(TypeError, match=r"takes one name in each argument, .* not \[\]"):
        elastic.per_process([])


def test_what_libraries_change_by_themselves_is_not_named(monkeypatch):
    from elastic._state.reports import Reason

    setup = "class Metric:\n __module__ = 'evaluate_modules.accuracy'\n"
    setup += "metric = Metric(); metric.locks = []; metric.info = object(); config = Meter()"
    step = "metric.locks = [object()]; config.dtype = 'float32'; config.count = 1"
    _, tracker = train(setup, [step], monkeypatch)
    for path in tracker.saved:
        tracker.reports.add(Reason.MAIN_LOST, tracker.walk, path)
    assert tracker.reports.named == {"script.config.count"}


def test_a_variable_with_a_secret_of_the_arguments_is_not_saved(monkeypatch):
    monkeypatch.setattr("_elastic.console.secrets", ["planted-secret"])
    setup = "token = 'planted-secret'; log = []; count = 0"
    _, tracker = train(setup, ["log.append(f'{token=}'); token = ''; count += 1"], monkeypatch)
    assert "planted" not in repr(tracker.state_dict())
    assert "script.log" in tracker.reports.named and ("script", "count") in tracker.saved


class Operations(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.counts = Counter()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.counts[func.__name__.partition(".")[0]] += 1
        return func(*args, **(kwargs or {}))


def test_the_checksum_of_a_dataset_reads_a_bounded_part(monkeypatch):
    reads = []
    for records in (11_000, 22_000):
        setup = f"x = [{{'a': torch.ones(1), 'b': 0}} for _ in range({records})]"
        script, tracker = start(setup, monkeypatch)
        tracker.next_check = 0
        with Operations() as operations:
            tracker.record()
        reads.append(operations.counts["as_strided"])
        assert not tracker.reports.named
    assert 0 < reads[0] == reads[1] < 2500
    for record in script.x[-1000:]:
        record["b"] = 1
    tracker.next_check = 0
    tracker.record()
    assert tracker.reports.named == {"script.x"}


LAYERS = """
model = torch.nn.Sequential(*(torch.nn.Dropout() for _ in range(9)), torch.nn.Linear(1, 1))
shared = [0]
for layer in model:
    layer.table, layer.shared, layer.scale = {"inner": [0]}, shared, torch.ones(2)
"""


def test_unchanged_layers_need_no_visit_and_no_wait_for_each_tensor(monkeypatch):
    from elastic._state import nodes

    script, tracker = start(LAYERS, monkeypatch)
    for layer in script.model:
        layer.training = False
    assert len(tracker.record()) == 10
    monkeypatch.setattr(nodes.Layer, "read", lambda _: pytest.fail("a layer was read"))
    with Operations() as operations:
        assert not tracker.record()
    assert operations.counts["stack"] == 1
    assert not operations.counts.keys() & {"equal", "_local_scalar_dense"}


@pytest.mark.parametrize(
    "change",
    [
        "model[7].p /= 2",
        "model[7].table['inner'].append(1)",
        "model[7].table[len(model[7].table)] = 1",
        "model[7].table = {'inner': [*model[7].table['inner'], 1]}",
        "model[7].scale.data[1] += 1",
        "model[7].scale = model[7].scale + 1",
        "model[7].shared.append(1)",
        "model[0].shared = []; model[7].shared.append(1)",
        "for layer in model[:-1]: layer.p /= 2",
    ],
)
def test_each_change_of_a_layer_is_found(change, monkeypatch):
    first, tracker = train(LAYERS, ["pass", change, "pass", change, change], monkeypatch)
    second, other = start(LAYERS, monkeypatch)
    other.load_state_dict(tracker.state_dict())
    values = "[(layer.p, layer.table, layer.shared, layer.scale) for layer in model[:-1]]"
    assert repr(eval(values, vars(second))) == repr(eval(values, vars(first)))
    assert not tracker.reports.named


@pytest.mark.parametrize(
    ("setup", "step"),
    [
        ("x = numpy.zeros(2, [('a', 'f4')])", "x['a'] = 1"),
        ("import datasets; x = datasets.Dataset.from_dict({'a': [1]})", "x.set_transform(dict)"),
        ("x = list(range(1_000_000))", "x[200_000:] = x[200_000:][::-1]"),
    ],
)
def test_what_cannot_be_saved_is_named(setup, step, monkeypatch):
    _, tracker = train(setup, [step], monkeypatch)
    assert tracker.reports.named == {"script.x"}


def test_a_dropped_model_is_freed(monkeypatch):
    script, tracker = start("teacher = torch.nn.Linear(1, 1)", monkeypatch)
    teacher = weakref.ref(script.teacher)
    script.teacher = None
    tracker.record()
    assert teacher() is None


def test_an_older_checkpoint_s_value_loads_even_if_it_exceeds_the_limits(monkeypatch):
    from elastic._stored import take_slots

    script, tracker = start("losses = []", monkeypatch)
    take_slots(tracker, {("script", "losses"): list(torch.arange(2000))})
    tracker.apply(tracker.saved)
    assert script.losses == list(range(2000))
