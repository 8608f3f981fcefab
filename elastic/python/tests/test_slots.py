"""A second process that loads the saved slots has the objects of the first, or they are named."""

import os
import sys
import types
import weakref

import pytest
import torch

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

    script = types.ModuleType("script")
    script.__file__ = "script.py"
    script.model = model = torch.nn.Linear(1, 1)
    monkeypatch.setitem(sys.modules, "script", script)
    exec(PRELUDE + setup, vars(script))
    tracker = Tracker(model, State(model, torch.optim.SGD(model.parameters()), None, {}, None))
    tracker.roots["script"] = script
    tracker.look()
    return script, tracker


def train(setup, steps, monkeypatch):
    script, tracker = start(setup, monkeypatch)
    for step in steps:
        exec(step, vars(script))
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
    _, tracker = train(setup, [f"{effect}; done = True"], monkeypatch)
    second, other = start(setup, monkeypatch)
    other.load_state_dict(tracker.state_dict())
    assert "script.done" in tracker.reports.named
    assert second.done is False


@pytest.mark.parametrize(
    ("setup", "step"),
    [
        ("x = numpy.zeros(2, [('a', 'f4')])", "x['a'] = 1"),
        ("import datasets; x = datasets.Dataset.from_dict({'a': [1]})", "x.set_transform(dict)"),
        ("x = numpy.zeros(300 << 20, 'u1')", "pass"),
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
    script, tracker = start("losses = []", monkeypatch)
    tracker.migrate({("script", "losses"): list(torch.arange(2000))})
    tracker.apply(tracker.saved)
    assert script.losses == list(range(2000))
