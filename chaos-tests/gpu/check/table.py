"""Prints the results."""

from collections.abc import Callable

from .bench import Json

PASSED, FAILED, NOT_RUN = "passed", "FAILED", "not run"


def ratio(result: Json, planned: str, measured: str) -> float | None:
    both = result.get(planned), result.get(measured)
    return float(both[0] / both[1]) if both[0] and both[1] else None


# The title, the value and the format of each column.
COLUMNS: list[tuple[str, Callable[[Json], float | None], str]] = [
    ("tokens/s", lambda result: result.get("tokens_per_s"), ",.0f"),
    ("step s", lambda result: result.get("step_seconds"), ".3f"),
    ("peak GB", lambda result: result.get("peak_bytes") and result["peak_bytes"] / 1e9, ".1f"),
    ("step 1 s", lambda result: result.get("first_step_seconds"), ".0f"),
    ("stall s", lambda result: result.get("stall_seconds"), ".2f"),
    ("restart s", lambda result: result.get("restart_seconds"), ".0f"),
    ("plan/step", lambda result: ratio(result, "planned_seconds", "step_seconds"), ".2f"),
    ("plan/peak", lambda result: ratio(result, "planned_bytes", "peak_bytes"), ".2f"),
]


def table(title: str, results: dict[str, Json]) -> str:
    rows = results.values()
    columns = [it for it in COLUMNS if any(it[1](result) is not None for result in rows)]
    lines = [title]
    if columns:
        lines.append(f"  {'':26}" + "".join(f"{name:>10}" for name, _, _ in columns))
    for name, result in results.items():
        values = [(value(result), style) for _, value, style in columns]
        cells = "".join(" " * 10 if it is None else f"{it:10{style}}" for it, style in values)
        note = result.get("failure") or result.get("detail", "")
        lines.append(f"  {name:18}{result['status']:8}{cells}  {note}".rstrip())
    return "\n".join(lines) + "\n"
