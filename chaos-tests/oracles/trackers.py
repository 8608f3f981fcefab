"""Compares the runs in an MLflow server and in wandb's offline files with a job's metrics.jsonl.

Usage, in the job's folder: trackers.py MLFLOW_URI
"""

import json
import math
import struct
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from mlflow import MlflowClient
from wandb.proto.wandb_internal_pb2 import Record

LOSS = "loss_metrics/global_avg_loss"
BLOCK = 32768


def records(path: Path) -> Iterator[Any]:
    """Reads a .wandb file, which is a LevelDB log after a header of 7 bytes."""
    data, at, parts = path.read_bytes(), 7, b""
    while at < len(data):
        if -at % BLOCK < 7:
            at += -at % BLOCK
        _, length, kind = struct.unpack_from("<IHB", data, at)
        parts += data[at + 7 : at + 7 + length]
        at += 7 + length
        if kind in (1, 4):
            yield Record.FromString(parts)
            parts = b""


def points(pairs: Iterable[tuple[int, float | None]]) -> Counter[tuple[int, str]]:
    def shown(loss: float | None) -> str:
        return struct.pack("f", loss).hex() if loss and math.isfinite(loss) else "not finite"

    return Counter((step, shown(loss)) for step, loss in pairs)


def main() -> None:
    logs = Path("outputs/nodes").glob("*/metrics.jsonl")
    lines = [json.loads(line) for log in logs for line in log.read_text().splitlines()]
    # A step that is redone keeps its first loss.
    lines.sort(key=lambda line: line["at"], reverse=True)
    expected = points({line["step"]: line["loss"] for line in lines}.items())
    assert len(lines) > len({line["step"] for line in lines}) > 20, "there was no rollback"

    client = MlflowClient(sys.argv[1])
    experiment: Any = client.get_experiment_by_name("elastic")
    (run,) = client.search_runs([experiment.experiment_id])
    assert run.info.status == "FAILED" and run.data.params["training.seq_len"] == "64", run
    history = client.get_metric_history(run.info.run_id, LOSS)
    assert points((point.step, point.value) for point in history) == expected

    parts = [list(records(path)) for path in sorted(Path("outputs/wandb").glob("offline*/*.wandb"))]
    everything = [record for part in parts for record in part]
    ids = {record.run.run_id for record in everything if record.HasField("run")}
    assert len(parts) == 3 and ids == {run.data.tags["elastic.job"]}, ids
    codes = [record.exit.exit_code for record in everything if record.HasField("exit")]
    assert codes == [0, 0, 1], codes
    rows = [
        {
            item.key or item.nested_key[0]: json.loads(item.value_json)
            for item in record.history.item
        }
        for record in everything
        if record.HasField("history")
    ]
    assert points((row["step"], row[LOSS]) for row in rows) == expected


main()
