"""Checks what docs/python.md of 2e5bf5e promised to scripts, beyond names and examples."""

import re
import sys
from collections.abc import Callable

from driver import HERE, Elastic, standalone


def trains(elastic: Elastic, case: str, steps: int = 2, nodes: int = 1) -> str:
    """Runs a script of `promised` in one of its variations. Returns all output."""
    script, variation = case.split()
    (elastic.folder / "steps.txt").write_text(str(steps))
    path = HERE / f"promised/with_{script}.py"
    done = elastic.run("run", str(path), *standalone(nodes), "--", variation)
    output = done.stdout + done.stderr
    assert done.returncode == 0 and f"trained to step {steps}" in output, output
    return output


def resumes(elastic: Elastic, case: str) -> None:
    """If the code after training fails, the same command runs it again from the checkpoint."""
    (elastic.folder / "fail").touch()
    try:
        trains(elastic, case)
    except AssertionError as error:
        assert "the upload failed" in str(error), error
    else:
        raise AssertionError("the failure after training did not fail the job")
    (elastic.folder / "fail").unlink()
    trains(elastic, case)
    assert_restored(elastic)


def trains_longer(elastic: Elastic, case: str) -> None:
    """More steps extend a finished job."""
    trains(elastic, case)
    trains(elastic, case, steps=3)
    assert_restored(elastic)


def logs_once(elastic: Elastic, case: str) -> None:
    """Callbacks run on rank 0. Where a later release promised all ranks, a warning will do."""
    output = trains(elastic, case, nodes=2)
    steps = sorted(map(int, (elastic.folder / "journal.txt").read_text().split()))
    assert steps == [1, 2] or re.search("warning.*Journal", output), (
        f"Journal saw the steps {steps}"
    )


def assert_restored(elastic: Elastic) -> None:
    seals = [(it["tier"], it["restore"]) for it in elastic.events() if it["kind"] == "sealed"]
    assert ("checkpoint", 2) in seals, f"the job did not resume: {seals}"


CASES: dict[str, Callable[[Elastic, str], object]] = {
    "fit longer": trains_longer,
    "fit warm-start": trains_longer,
    "fit callback": logs_once,
    "hf best-model": resumes,
    "hf dated-output": resumes,
    "hf longer": trains_longer,
    "hf local-output": trains,
    "hf callback": logs_once,
    "hf tied": trains,
    "hf override": trains,
    "hf transformers-4": trains,
}


def check(elastic: Elastic, cases: list[str]) -> None:
    problems = []
    for case in cases or CASES:
        try:
            CASES[case](elastic.within(case.replace(" ", "-")), case)
        except AssertionError as error:
            problems.append(f"`{case}` is broken:\n{error}")
    sys.exit("\n".join(problems) or None)
