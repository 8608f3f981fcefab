"""Every ordinary way to leave the loop over `elastic.steps` ends training at that step."""

import re
import runpy
from contextlib import closing
from itertools import islice
from pathlib import Path
from textwrap import indent
from typing import Any

import pytest
import torch
from harness import run, weights
from test_steps import start
from tqdm import tqdm


class Done(Exception):
    pass


def breaks(steps: Any) -> None:
    for step in steps:
        if step.step == 2:
            break


def returns_from_a_with(steps: Any) -> None:
    for step in enumerate(steps):
        with torch.no_grad():
            if step[0] == 1:
                return


def breaks_under_a_named_bar(steps: Any) -> None:
    bar = tqdm(steps)
    for step in bar:
        if step.step == 2:
            break


def zips(steps: Any) -> None:
    for _ in zip(range(2), steps, strict=False):
        pass


def slices(steps: Any) -> None:
    [step.loss for step in islice(steps, 2)]


def breaks_behind_a_generator(steps: Any) -> None:
    for number in (step.step for step in steps):
        if number == 2:
            break


def breaks_after_handling_an_error(steps: Any) -> None:
    for step in steps:
        try:
            1 / (2 - step.step)
        except ZeroDivisionError:
            break


def raises_to_a_handler(steps: Any) -> None:
    try:
        for step in steps:
            if step.step == 2:
                raise Done
    except Done:
        pass


def calls_next(steps: Any) -> None:
    iterator = iter(steps)
    while next(iterator).step < 2:
        pass


def shares_an_iterator(steps: Any) -> None:
    iterator = iter(steps)
    for _ in iterator:
        break
    for _ in iterator:
        break


def breaks_with_a_kept_error(steps: Any) -> None:
    errors = []
    for step in steps:
        try:
            fail()
        except OSError as error:
            errors.append(error)
        if step.step == 2:
            break


def passes_the_iterator_on(steps: Any) -> None:
    iterator = iter(steps)
    for _ in range(1):
        next(iterator)
    with closing(iterator):
        next(iterator)


def fail() -> None:
    raise OSError("no answer")


WAYS = [breaks, returns_from_a_with, breaks_under_a_named_bar, zips, slices, calls_next]
WAYS += [breaks_behind_a_generator, breaks_after_handling_an_error, raises_to_a_handler]
WAYS += [shares_an_iterator, breaks_with_a_kept_error, passes_the_iterator_on]


@pytest.mark.parametrize("leave", WAYS)
def test_the_model_is_whole_and_has_that_step(leave: Any, capsys: Any) -> None:
    expected = start("fit", shard=True, steps=2)[0]
    digest = weights(capsys.readouterr().out)
    model, steps = start(shard=True)
    leave(steps)
    assert weights(capsys.readouterr().out) == digest
    assert {type(p) for p in model.parameters()} == {torch.nn.Parameter}
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)


BODIES = [
    "fail()",
    "return fail()",
    "return [fail() for _ in range(2)]",
    "with torch.no_grad():\n    fail()",
    "try:\n    fail()\nfinally:\n    step = None",
    "try:\n    fail()\nexcept KeyError:\n    break",
    "try: fail()\nexcept KeyError: break",
    "try:\n    fail()\nexcept OSError:\n    raise",
    "try:\n    fail()\nexcept OSError as error:\n    raise OSError from error",
]


@pytest.mark.parametrize("items", ["steps", "tqdm(steps)", "(one for one in steps)", "bar"])
def test_an_error_that_leaves_the_loop_does_not_finish_the_job(items: str, capsys: Any) -> None:
    for number, body in enumerate(BODIES):
        named = "bar = tqdm(steps)\n" * (items == "bar")
        loop = f"{named}for step in {items}:\n{indent(body, '    ')}"
        (path := Path(f"loop_{number}.py").absolute()).write_text(
            f"def train(steps):\n{indent(loop, '    ')}"
        )
        with pytest.raises(OSError):
            runpy.run_path(str(path), globals())["train"](start()[1])
        assert "finished" not in capsys.readouterr().out, body


SCRIPT = """
import logging, sys, torch, elastic
logging.basicConfig()
model, total, losses, cyclic = torch.nn.Linear(1, 1), 0, [], {}
cyclic["self"] = cyclic
bank = torch.zeros(100_000).numpy()
job = model, torch.optim.SGD(model.parameters()), torch.ones(8, 1), lambda model, x: model(x).mean()
for step in elastic.steps(*job, steps=9, global_batch_size=2, local_batch_size=1):
    total += len(cyclic)
    losses.append(step.loss)
    bank[50_001 + step.step] = total
    if step.step == 5:
        logging.warning("it is over")
        sys.exit(0)
"""


def test_an_exit_finishes_the_job_and_variables_that_a_joiner_lacks_are_named() -> None:
    Path("exits.py").write_text(SCRIPT)
    output = run(2, "--min-nodes=2", "exits.py").finish()
    assert "finished: step 5" in output and "no failures" in output, output
    assert output.count("it is over") == 1
    assert re.findall(r"warning: training changes (.*?), which", output) == ["bank"], output
