#!/usr/bin/env python3
"""Replays a run's data ledgers along its official history (DATA-1, GN-5).

    replay.py DUMP_FOLDER [--events FILE...] [--tokens train.tok] [--seed 42] \\
              [--seq-len 128] [--local-batch 8] [--global-batch 64] [--final-step 300]

DUMP_FOLDER is the run's; every *.jsonl below it whose lines look like ledger
entries is read. What is not given is what the job's configuration says in each era,
with its batch, skipped batches and mixture. That is recorded beside the checkpoints
(--checkpoints DIR). For a dataset that has moved or is in a bucket, name a local copy
with --copy RECORDED LOCAL.

The events are JSON lines; of them the seals (which
generation began at which step) and the end of the run are used, repeated ones from
several nodes count once. Checked, with nothing but the documented rules and the
token file:

* every committed step consumed every micro-batch exactly once, in the one
  generation that the chain of seals makes official for it;
* every attempt at a step, official or not, read the samples that the seeded
  order gives it, and the digest of their bytes is that of the token file;
* no attempt belongs to a generation that was never sealed, or to a step before
  the one that its generation restored.

Prints one line. Exit status: 0 sound, 1 violated, 2 cannot tell (bad input, or
reads are missing and a ledger says that it lost lines to a failing disk).
Standard library only; shares no code with what it checks.
"""

import argparse
import bisect
import functools
import hashlib
import itertools
import json
import pathlib
import re
import struct
import sys
from collections import Counter, defaultdict

MASK = (1 << 64) - 1
INCREMENT = 0x9E3779B97F4A7C15
SHOWN = 20  # violations printed in full

# The events that matter.
SEALED = "sealed"  # era, generation, restore: the step that the generation goes on from
FINISHED = "job_finished"  # report.step: steps of the whole run


def mix(z):
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & MASK
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & MASK
    return z ^ (z >> 31)


class Permutation:
    """The order of one epoch: an 8-round Feistel network, cycle-walked."""

    def __init__(self, seed, epoch, n):
        self.n = n
        self.half = ((n - 1).bit_length() + 1) // 2
        key = mix((mix((seed + INCREMENT) & MASK) + epoch * INCREMENT) & MASK)
        self.keys = [mix((key + (r + 1) * INCREMENT) & MASK) for r in range(8)]

    def at(self, i):
        half, mask = self.half, (1 << self.half) - 1
        while True:
            left, right = i >> half, i & mask
            for key in self.keys:
                left, right = right, left ^ (mix(right ^ key) & mask)
            i = left << half | right
            if i < self.n:
                return i


class Tokens:
    """Token files in a row. Each is a header of 64 bytes, then tokens."""

    def __init__(self, paths):
        self.paths, self.starts, identity = paths, [0], hashlib.sha256()
        for path in paths:
            with open(path, "rb") as file:
                header = file.read(64)
            if len(header) < 64 or header[:8] != b"ELASTOK1":
                raise ValueError(f"{path} is not a token file")
            version, self.width, _, count = struct.unpack("<IIQQ", header[8:32])
            if version == 2:  # Examples, with their sequence length in place of the width.
                self.width = 4
            elif version != 1:
                raise ValueError(f"{path} has version {version}, expected 1 or 2")
            self.starts.append(self.starts[-1] + count)
            identity.update(header[32:])
        self.count, self.identity = self.starts[-1], identity.digest()

    def bytes(self, first, count):
        data = b""
        while count:
            shard = bisect.bisect_right(self.starts, first) - 1
            here = min(count, self.starts[shard + 1] - first)
            with open(self.paths[shard], "rb") as file:
                file.seek(64 + (first - self.starts[shard]) * self.width)
                read = file.read(here * self.width)
            if len(read) != here * self.width:
                raise ValueError(f"tokens {first} + {count} are beyond the token file")
            data, first, count = data + read, first + here, count - here
        return data


@functools.cache
def open_dataset(path: str) -> Tokens:
    folder = pathlib.Path(path)
    if not (folder / "shards.json").exists():
        return Tokens([folder / "train.tok"])
    shards = json.loads((folder / "shards.json").read_text())["train"]
    return Tokens([folder / f"train-{index:05}.tok" for index in range(len(shards))])


def open_mixture(spec: str, copies: dict[str, str]) -> list[tuple[int, Tokens]]:
    """The datasets, with their weights in parts per billion."""
    entries = [(1.0, spec)]
    if re.match(r"[\d.]+:", spec):
        pairs = (entry.split(":", 1) for entry in spec.split(","))
        entries = [(float(weight), path) for weight, path in pairs]
    datasets = [open_dataset(copies.get(path, path)) for _, path in entries]
    return list(zip(parts([weight for weight, _ in entries]), datasets))


def parts(weights: list[float]) -> list[int]:
    # sum() rounds differently from one Python version to the next.
    *_, total = itertools.accumulate(weights)
    return [max(int(weight > 0), int(weight / total * 1e9 + 0.5)) for weight in weights]


def divide(weights: list[int], positions: int) -> list[int]:
    """How many of the first positions each dataset gets."""
    if len(weights) == 1:
        return [positions]
    half, total = len(weights) // 2, sum(weights)
    first = (2 * positions * sum(weights[:half]) + total) // max(1, 2 * total)
    return divide(weights[:half], first) + divide(weights[half:], positions - first)


class Order:
    """Which samples the steps of one generation take, and their digest. A cursor counts
    the samples consumed of each dataset."""

    def __init__(self, mixture, training, skips):
        self.weights, self.datasets = map(list, zip(*mixture))
        self.seed, self.seq_len = training["seed"], training["seq_len"]
        self.local, self.glob = training["local_batch_size"], training["global_batch_size"]
        self.skips = skips
        sizes = re.findall(r"(\d+):(\d+)", training.get("batch_size_schedule", ""))
        self.batches = [(0, self.glob)] + [(int(step), int(size)) for step, size in sizes]
        stages = (entry.split(":") for entry in training.get("mixture_schedule", []))
        self.mixtures = [(0, self.weights)] + [
            (int(step), parts([float(x) for x in weights.split()])) for step, weights in stages]
        self.sizes = [(tokens.count - 1) // self.seq_len for tokens in self.datasets]
        self.samples = sum(self.sizes)
        # Before each step. A generation inherits those up to the step that it restores.
        self.cursors = [Counter()]

    def batch(self, step: int, count: int = 1) -> int:
        """The samples of so many steps."""
        return sum([size for first, size in self.batches if first <= at][-1]
                   for at in range(step, step + count))

    def taken(self, step: int, cursor: Counter[bytes], samples: int) -> list[int]:
        """How many of the next samples each dataset provides."""
        position = sum(cursor.values())
        weights = [weights for first, weights in self.mixtures if first <= step][-1]
        before, after = divide(weights, position), divide(weights, position + samples)
        return [end - start for start, end in zip(before, after)]

    def advanced(self, step: int, cursor: Counter[bytes], samples: int) -> Counter[bytes]:
        identities = (tokens.identity for tokens in self.datasets)
        return cursor + Counter(dict(zip(identities, self.taken(step, cursor, samples))))

    def cursor(self, step: int) -> Counter[bytes]:
        while len(self.cursors) <= step:
            last = len(self.cursors) - 1
            samples = self.batch(last, self.skips[last]) + self.batch(last)
            self.cursors.append(self.advanced(last, self.cursors[-1], samples))
        return self.cursors[step]

    def expected(self, step, micro_batch):
        ids, digest = [], hashlib.sha256()
        before = self.batch(step, self.skips[step]) + micro_batch * self.local
        cursor = self.advanced(step, self.cursor(step), before)
        for _ in range(self.local):
            dataset = self.taken(step, cursor, 1).index(1)
            tokens, size = self.datasets[dataset], self.sizes[dataset]
            epoch, place = divmod(cursor[tokens.identity], size)
            cursor[tokens.identity] += 1
            sample = Permutation(self.seed, epoch, size).at(place)
            ids.append(sum(self.sizes[:dataset]) + sample)
            digest.update(tokens.bytes(sample * self.seq_len, self.seq_len + 1))
        return ids, digest.hexdigest()


def field(event, *path):
    value = event
    for name in path:
        if not isinstance(value, dict) or name not in value:
            raise ValueError(f"event {json.dumps(event)[:200]} has no field {'.'.join(path)}")
        value = value[name]
    return value


def json_lines(path):
    """The objects of a file of JSON lines. The last line of a process that was
    killed may be torn: it is the only one allowed to be."""
    text = path.read_text(errors="replace")
    lines = text.split("\n")
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            value = json.loads(line)
        except ValueError:
            if number == len(lines):
                continue
            raise ValueError(f"{path}, line {number} is not JSON: {line[:80]!r}") from None
        if isinstance(value, dict):
            yield value


def read_history(paths, final):
    """The chain of seals as [(era, generation), restore], and the final step."""
    seals, ends = {}, []
    for path in paths:
        for event in json_lines(path):
            kind = event.get("kind")
            if kind == SEALED:
                token = field(event, "era"), field(event, "generation")
                restore = field(event, "restore")
                if seals.setdefault(token, restore) != restore:
                    raise ValueError(f"generation {token} was sealed at {seals[token]} and {restore}")
            elif kind == FINISHED and final is None:
                ends.append(field(event, "report", "step"))
    # A finished job may have been extended.
    final = max(ends, default=final)
    if not seals:
        raise ValueError("the events have no seal")
    if final is None:
        raise ValueError("the events have no end of the run: give --final-step")
    return sorted(seals.items()), final


def official_generations(seals, final):
    """For each step the generation whose attempt counts. A seal keeps what came
    before its restore step and drops the rest, also over several generations."""
    official = []
    current = None
    for token, restore in seals:
        if current is None and restore:
            raise ValueError(f"the first seal {token} restores step {restore}: seals are missing")
        official += [current] * (restore - len(official))
        del official[restore:]
        current = token
    official += [current] * (final - len(official))
    del official[final:]
    return official


def is_entry(value):
    return {"era", "generation", "step", "rank", "micro_batch", "samples", "sha256"} <= value.keys()


def audit(attempts, seals, official, orders):
    """Yields one line for each violation."""
    restored = dict(seals)
    for (token, step), entries in sorted(attempts.items()):
        where = f"generation {token[0]}.{token[1]}, step {step}"
        if token not in restored:
            yield f"{where}: the generation was never sealed"
            continue
        order = orders[token]
        if step < restored[token]:
            yield f"{where}: the generation began at step {restored[token]}"
        counts = Counter(entry["micro_batch"] for entry in entries)
        for micro_batch, count in sorted(counts.items()):
            if count > 1:
                yield f"{where}: micro-batch {micro_batch} was consumed {count} times"
        for entry in entries:
            micro_batch, rank = entry["micro_batch"], entry["rank"]
            if not 0 <= micro_batch < order.batch(step) // order.local:
                yield f"{where}, rank {rank}: there is no micro-batch {micro_batch}"
                continue
            ids, digest = order.expected(step, micro_batch)
            if entry["samples"] != ids:
                yield (f"{where}, rank {rank}: micro-batch {micro_batch} read samples "
                       f"{entry['samples']}, the order says {ids}")
            elif entry["sha256"] != digest:
                yield (f"{where}, rank {rank}: micro-batch {micro_batch} read bytes of SHA-256 "
                       f"{entry['sha256']}, the token file has {digest}")
    for step, token in enumerate(official):
        consumed = {entry["micro_batch"] for entry in attempts.get((token, step), ())}
        missing = [m for m in range(orders[token].batch(step) // orders[token].local) if m not in consumed]
        if missing:
            yield f"step {step}, committed by generation {token[0]}.{token[1]}: skipped {missing}"


def recorded_training(checkpoints: pathlib.Path) -> dict[int, dict]:
    """The [training] section of the configuration, by the era from which it applies."""
    eras = {}
    for path in sorted(checkpoints.glob("ledger/[0-9]*.json")):
        record = json.loads(path.read_text())
        config = (record.get("note") or record).get("config")
        if config:
            eras[record.get("era", 0)] = config["training"]
    return eras


def read_orders(options: argparse.Namespace, seals: list) -> dict[tuple[int, int], Order]:
    """The order of each generation. What was not given comes from the run's own folder."""
    flags = {"seed": options.seed, "seq_len": options.seq_len,
             "local_batch_size": options.local_batch, "global_batch_size": options.global_batch}
    given = {key: value for key, value in flags.items() if value is not None}
    eras = recorded_training(options.checkpoints or options.folder / "checkpoint")
    if not eras and not (options.tokens and given == flags):
        raise ValueError("the job's configuration was not found: give --checkpoints")
    shares = {(event["era"], event["generation"]): event.get("shares")
              for path in options.events for event in json_lines(path)
              if event.get("kind") == "planned"}
    orders, previous = {}, None
    for token, restore in seals:
        training = eras.get(max((era for era in eras if era <= token[0]), default=0), {}) | given
        if training["global_batch_size"] < 1:
            if not shares.get(token):
                raise ValueError("the first mesh chose the global batch: give --global-batch")
            training["global_batch_size"] = sum(shares[token]) * training["local_batch_size"]
        skips = Counter()
        for step, batches in re.findall(r"(\d+):(\d+)", training.get("skip_batches", "")):
            skips[int(step)] += int(batches)
        mixture = ([(1, Tokens([options.tokens]))] if options.tokens
                   else open_mixture(training["dataset_path"], dict(options.copy)))
        orders[token] = Order(mixture, training, skips)
        if previous:
            orders[token].cursors = [previous.cursor(step) for step in range(restore + 1)]
        previous = orders[token]
    return orders


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("folder", type=pathlib.Path)
    parser.add_argument("--events", type=pathlib.Path, nargs="+")
    parser.add_argument("--tokens", type=pathlib.Path)
    parser.add_argument("--checkpoints", type=pathlib.Path)
    parser.add_argument("--copy", nargs=2, action="append", default=[], metavar=("RECORDED", "LOCAL"))
    parser.add_argument("--final-step", type=int)
    for name in ("seed", "seq-len", "local-batch", "global-batch"):
        parser.add_argument(f"--{name}", type=int)
    options = parser.parse_args()
    try:
        options.events = options.events or sorted(options.folder.glob("nodes/*/events*.jsonl"))
        seals, final = read_history(options.events, options.final_step)
        official = official_generations(seals, final)
        orders = read_orders(options, seals)
        attempts, files = defaultdict(list), 0
        gaps = list(options.folder.glob("nodes/*/ledger/*.incomplete"))
        for path in sorted(options.folder.rglob("*.jsonl")):
            if path.relative_to(options.folder).parts[0].startswith("nodes.old-"):
                continue
            values = list(json_lines(path))
            if path.parent.name == "ledger" and any(v.get("kind") == "lines_dropped" for v in values):
                gaps.append(path)
            entries = [value for value in values if is_entry(value)]
            files += bool(entries)
            for entry in entries:
                attempts[(entry["era"], entry["generation"]), entry["step"]].append(entry)
        violations = list(audit(attempts, seals, official, orders))
        if gaps and violations and all(": skipped [" in line for line in violations):
            raise ValueError(f"{len(violations)} steps lack reads, and {gaps[0]} marks lost lines; "
                             "all recorded reads are right")
    except (OSError, ValueError, TypeError, KeyError) as error:
        print(f"replay: cannot tell: {error}", file=sys.stderr)
        return 2
    for line in violations[:SHOWN]:
        print(f"replay: {line}", file=sys.stderr)
    if len(violations) > SHOWN:
        print(f"replay: and {len(violations) - SHOWN} more", file=sys.stderr)
    counting = {(token, step) for step, token in enumerate(official)}
    redone = sum(1 for attempt in attempts if attempt not in counting)
    consumed = sum(len(e["samples"]) for a in counting for e in attempts.get(a, ()))
    print(f"replay: {'VIOLATED' if violations else 'ok'}: {final} committed steps, {consumed} samples "
          f"(epoch of {orders[seals[-1][0]].samples}), {len(seals)} generations, {files} ledgers, "
          f"{redone} attempts that do not count, {len(violations)} violations")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
