"""Whatever a script changes during training is kept through faults, or named in a warning.

One program holds every kind of state in every owner, and changes them all in one place. It runs
under the stock tool, alone, and as a job in which the main process dies, a late joiner becomes the
main process, and a stop is followed by a restart. `pytest -s` shows the counts of a passing table.
"""

import json
import re
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest
import state_cells
import state_programs
from harness import ELASTIC, PYTHON, SCRIPTS, Process, run
from state_cells import Cell
from test_generated import start_ddp
from test_loops import STOPPED, warnings_in

COMMON = ["step", "batch", "main"]
WITH_EPOCHS = [*COMMON, "epoch_start", "epoch_end", "main_setup"]
PLACES = {
    # `only_batch` is `batch` without accumulation.
    "accelerator": [*WITH_EPOCHS, "only_batch", "collate"],
    "steps": COMMON,
    "fit": COMMON,
    "hf": WITH_EPOCHS,
}
TABLES = [f"{front_end}-{place}" for front_end, places in PLACES.items() for place in places]
SHARDED_TABLES = ["accelerator-only_batch", "steps-step", "fit-batch", "hf-step"]
# An attribute of the dataset that the loader's workers read. The weights show what they saw.
IN_WORKERS = Cell("scale", "workers")


class Outcome(NamedTuple):
    weights: list[float]
    values: dict[str, str]
    warnings: list[str]
    # The cells that a main process needed, and did not have.
    missing: set[str]

    def named(self) -> set[str]:
        return set(re.findall(r"cell_\w+", "\n".join(self.warnings)))


def alone(script: Path) -> str:
    return Process(PYTHON, script).finish()


def plain_loop(script: Path) -> str:
    return Process(PYTHON, script, "stock").finish()


def under_ddp(script: Path) -> str:
    start_ddp(2, script, "stock")
    return ""


def logged_steps() -> list[tuple[int, int, bool]]:
    return [json.loads(line) for line in Path("steps.jsonl").read_text().splitlines()]


def through_faults(script: Path) -> str:
    output = run(2, "--min-nodes=2", script, PROGRAM=str(ELASTIC)).finish(STOPPED)
    steps = logged_steps()
    founders = {pid for pid, step, _ in steps if step == 1}
    mains = {pid for pid, _, is_main in steps if is_main}
    assert len(list(Path().glob("fault-*"))) == 3, output
    assert mains - founders, f"no late joiner became the main process:\n{output}"
    output += run(1, script, PROGRAM=str(ELASTIC), IS_RESTART="1").finish()
    resumed = [step for _, step, _ in logged_steps()[len(steps) :]]
    assert resumed and resumed[0] > 1, f"the restart did not continue the job:\n{output}"
    return output


def outcome_of(start: Callable[[Path], str]) -> Outcome:
    script = Path("train.py").absolute()
    folder = Path(start.__name__)
    folder.mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        warnings = warnings_in(start(script))
    saved = json.loads((folder / "outcome.json").read_text())
    log = folder / "missing.txt"
    missing = set(log.read_text().split()) if log.exists() else set()
    return Outcome(saved["weights"], saved["values"], warnings, missing)


def outcomes(front_end: str, files: dict[str, str]) -> tuple[Outcome, Outcome, Outcome]:
    """Of the stock tool, the quiet run and the disturbed job."""
    shutil.copy(SCRIPTS / "state_parts.py", ".")
    for name, text in files.items():
        Path(name).write_text(text)
    stock = plain_loop if front_end in ("steps", "fit") else under_ddp
    return outcome_of(stock), outcome_of(alone), outcome_of(through_faults)


def is_close(ours: Outcome, stock: Outcome) -> bool:
    return ours.weights == pytest.approx(stock.weights, abs=1e-4)


def judge(cells: list[Cell], stock: Outcome, quiet: Outcome, job: Outcome) -> dict[Cell, str]:
    named = job.named()
    verdicts = {}
    for cell in cells:
        if cell == IN_WORKERS:
            is_like_stock = is_close(quiet, stock)
            survives = job.weights == quiet.weights
        else:
            value = quiet.values.get(cell.name)
            is_like_stock = value == stock.values[cell.name]
            survives = value == job.values.get(cell.name) and cell.name not in job.missing
        if is_like_stock and survives:
            verdicts[cell] = "kept"
        elif cell.name in named:
            verdicts[cell] = "warned"
        else:
            verdicts[cell] = "silent"
    return verdicts


def summary(verdicts: dict[Cell, str]) -> str:
    def counts(cells: list[Cell]) -> str:
        found = Counter(verdicts[cell] for cell in cells)
        return f"{found['kept']}/{found['warned']}/{found['silent']}"

    lines = [f"kept/warned/silent: {counts(list(verdicts))}"]
    for axis in Cell._fields:
        groups = group_by(axis, list(verdicts))
        parts = [f"{name} {counts(cells)}" for name, cells in groups.items()]
        lines.append(f"by {axis}: {', '.join(parts)}")
    return "\n".join(lines)


def group_by(axis: str, cells: list[Cell]) -> dict[str, list[Cell]]:
    groups = defaultdict(list)
    for cell in cells:
        groups[getattr(cell, axis)].append(cell)
    return groups


def check(table: str, cells: list[Cell] | None = None, shard: bool = False) -> None:
    front_end, place = table.split("-")
    cells = cells or state_cells.all_cells(front_end)
    if place == "main_setup":
        cells = [cell for cell in cells if cell.kind != "created"]
    code, files = state_cells.generate(cells, place.removeprefix("only_"))
    workers = int(place == "epoch_end")
    if workers:
        code[place] += f"\ndataset.{IN_WORKERS.name} *= 0.5"
        cells = [*cells, IN_WORKERS]
    accumulation = 1 if place == "only_batch" else 2
    files["train.py"] = state_programs.source(front_end, code, shard, accumulation, workers)

    stock, quiet, job = outcomes(front_end, files)
    verdicts = judge(cells, stock, quiet, job)
    lines = [f"{table}: {summary(verdicts)}"]
    silent = [cell for cell in cells if verdicts[cell] == "silent"]
    for kind, group in group_by("kind", silent).items():
        values = [outcome.values.get(group[0].name, "-")[:24] for outcome in (stock, quiet, job)]
        owners = " ".join(cell.owner for cell in group)
        lines.append(f"silent {kind}: {owners} (the first under stock, quiet, faults: {values})")
    if silent:
        pytest.fail("\n".join(lines), pytrace=False)
    print(*lines)
    if not workers:
        assert is_close(quiet, stock)
        assert job.weights == quiet.weights


def test_common_state_is_kept_or_named() -> None:
    kinds = ["flag", "int", "list", "tensor_data", "python_rng"]
    cells = [cell for cell in state_cells.all_cells("accelerator") if cell.kind in kinds]
    # The number of owners is odd, so each gets two or three kinds. A campaign has all pairs.
    assert {cell.owner for cell in cells[::2]} == {cell.owner for cell in cells}
    check("accelerator-step", cells[::2])


@pytest.mark.parametrize("table", TABLES)
def test_campaign_replicated_state_is_kept_or_named(table: str) -> None:
    check(table)


@pytest.mark.parametrize("table", SHARDED_TABLES)
def test_campaign_sharded_state_is_kept_or_named(table: str) -> None:
    check(table, shard=True)


@pytest.mark.parametrize("front_end", PLACES)
def test_campaign_large_state_is_kept_or_named(front_end: str) -> None:
    owners = ["local", "global", "dict", "self", "nested"]
    cells = [Cell(*pair) for pair in zip(state_cells.LARGE_KINDS, owners, strict=True)]
    check(f"{front_end}-step", cells)


@pytest.mark.parametrize("front_end", PLACES)
def test_campaign_harmless_changes_get_no_warning(front_end: str) -> None:
    program = state_programs.source(front_end, state_programs.HARMLESS, shard=False)
    stock, quiet, job = outcomes(front_end, {"train.py": program})
    assert is_close(quiet, stock)
    assert job.weights == quiet.weights
    warnings = sorted({*quiet.warnings, *job.warnings})
    assert not warnings, "\n".join(warnings)
