"""Writes the files in this folder with pyarrow. Each holds the documents "one" and "twö"."""

import json
import lzma
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

HERE = Path(__file__).parent
TEXTS = ["one", None, "", "twö"]


def table(name: str, kind: pa.DataType) -> pa.Table:
    return pa.table({"meta": [{"id": 1, "text": "nested"}] * 4, name: pa.array(TEXTS, kind)})


pq.write_table(table("text", pa.string()), HERE / "snappy.parquet", row_group_size=2)
pq.write_table(table("TEXT", pa.binary()), HERE / "zstd.parquet", compression="zstd")
rows = table("text", pa.dictionary(pa.int8(), pa.large_string()))
options = pa.ipc.IpcWriteOptions(compression="lz4")
with pa.ipc.new_file(HERE / "file.arrow", rows.schema, options=options) as writer:
    writer.write_table(rows)
rows = table("text", pa.string_view())
with pa.ipc.new_stream(HERE / "stream.arrow", rows.schema) as writer:
    writer.write_table(rows, max_chunksize=2)
lines = (json.dumps({"text": text}).encode() + b"\n" for text in TEXTS)
(HERE / "lines.xz").write_bytes(b"".join(map(lzma.compress, lines)))
