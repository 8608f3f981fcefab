"""Prints the tests that took the most CPU time, from the file that measure.c appends to."""

import sys
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

SHOWN = 15


@dataclass
class Cost:
    cpu: float = 0
    wall: float = 0


def read(file: Path) -> dict[str, Cost]:
    """A test has a further line for each interpreter that the fork server ran for it."""
    costs: dict[str, Cost] = defaultdict(Cost)
    for line in file.read_text().splitlines():
        name, cpu, wall = line.split("\t")
        costs[name].cpu += float(cpu)
        costs[name].wall += float(wall)
    return costs


def main(file: Path) -> None:
    costs = sorted(read(file).items(), key=lambda item: -item[1].cpu)
    print(f"{'CPU s':>8}{'wall s':>8}  the tests with the most CPU time, child processes included")
    for name, cost in costs[:SHOWN]:
        print(f"{cost.cpu:8.1f}{cost.wall:8.1f}  {name}")
    print(f"{sum(cost.cpu for _, cost in costs):8.1f}{'':8}  all {len(costs)}, in {file}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
