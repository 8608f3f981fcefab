"""Replays a trace on a model of a GPU: each stream and the host have a clock.

The events are those of `chaos-tests/nccl-double/src/trace.rs`. The rates come from
`elastic plan --json`; the constants below are assumptions that only a trace has a use for.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil, prod
from typing import Any

Json = dict[str, Any]

# Shares of the peak memory bandwidth.
PLAIN = 0.88  # libtorch's vectorized kernels, for operands of one size and dtype
MIXED = 0.65  # its casts, broadcasts and reductions
TRANSPOSING = 0.2  # its copies whose reads do not coalesce
OWN = 0.8  # our PTX kernels
# A thread has 32 bytes in flight for 0.6 us, so few threads cannot fill the bandwidth.
THREAD_BANDWIDTH = 32 / 0.6e-6
MULTIPROCESSORS = 132
SHORTEST_KERNEL, NCCL_LATENCY = 2e-6, 15e-6
HOST_PER_LAUNCH, HOST_PER_GROUP = 7e-6, 100e-6
# A larger download holds gradients for the host's optimizer. Losses and norms are smaller.
LARGE_DOWNLOAD = 1 << 16

# The operands of each matmul.
MATMULS = {
    "mm": ("self", "mat2"),
    "bmm": ("self", "mat2"),
    "_scaled_mm": ("self", "mat2"),
    "addmm": ("mat1", "mat2"),
    "baddbmm": ("batch1", "batch2"),
}
# These do not read `self`.
OVERWRITING = ("copy", "fill", "zero", "_foreach_copy", "nll_loss_backward", "ones_like")
# These touch only the indexed elements of their largest operand.
GATHERS = ("embedding", "index_select", "index", "gather", "nll_loss_forward")
SCATTERS = ("scatter", "scatter_add", "index_add", "index_copy", "_index_put_impl")
# An operator with such a name is not limited by memory, and needs a rule of its own.
COMPUTE_BOUND = ("attention", "mm", "matmul", "conv2d", "convolution", "linear")


class Totals(defaultdict[tuple[str, str], float]):
    """Sums by quantity and name."""

    def __init__(self) -> None:
        super().__init__(float)

    def plus(self, factor: float, more: "Totals", less: "Totals") -> "Totals":
        """`self + factor * (more - less)`."""
        result = Totals()
        for key in {*self, *more, *less}:
            result[key] = self.get(key, 0) + factor * (more.get(key, 0) - less.get(key, 0))
        return result

    def of(self, quantity: str) -> dict[str, float]:
        """The values of a quantity by name, the largest first."""
        found = [(name, value) for (of, name), value in self.items() if of == quantity and value]
        return dict(sorted(found, key=lambda item: -item[1]))

    def sum(self, quantity: str) -> float:
        return sum(self.of(quantity).values())


@dataclass
class Kernel:
    name: str
    seconds: float
    bytes: float = 0
    flops: float = 0
    is_known: bool = True


def tensors(value: Any) -> Iterator[Json]:
    if isinstance(value, dict):
        yield value
    elif isinstance(value, list):
        for item in value:
            yield from tensors(item)


def size(tensor: Json) -> int:
    """Bytes, without the repetitions of a broadcast."""
    dims = zip(tensor["shape"], tensor["strides"], strict=True)
    return int(tensor["item"] * prod(length for length, stride in dims if stride or not length))


def innermost(tensor: Json) -> int | None:
    dims = enumerate(zip(tensor["shape"], tensor["strides"], strict=True))
    strides = [(stride, dim) for dim, (length, stride) in dims if length > 1 and stride]
    return min(strides)[1] if strides else None


def matmul(name: str, event: Json, rates: Json) -> Kernel:
    left, right = (event["arguments"][operand] for operand in MATMULS[name])
    flops = 2 * prod(left["shape"]) * right["shape"][-1]
    rate = rates[{1: "float8", 2: "matmul"}.get(left["item"], "float32")]
    moved = sum(map(size, tensors([*event["arguments"].values(), event["results"]])))
    return Kernel("matmuls", max(flops / rate, moved / (PLAIN * rates["memory"])), flops=flops)


def attention(name: str, event: Json, rates: Json) -> Kernel | None:
    arguments = event["arguments"]
    query, key = arguments.get("query"), arguments.get("key")
    # The lengths of packed documents are values, which a dry run does not have.
    if not query or not key or len(query["shape"]) != 4:
        return None
    heads, time = (1, 2) if "scaled_dot_product" in name else (2, 1)
    queries, keys = query["shape"][time], key["shape"][time]
    # A causal mask hides a triangle of the last keys.
    visible = keys - min(queries, keys) / 2 if arguments.get("is_causal") else keys
    is_backward = "backward" in name
    flops = (10 if is_backward else 4) * prod(query["shape"]) * visible
    # The stand-in has no cuDNN, which libtorch prefers on an H100 unless it must be deterministic.
    kernel = "flash_attention" if event["deterministic"] else "cudnn_attention"
    seconds = flops / rates["float32" if query["item"] > 2 else kernel]
    if is_backward and event["deterministic"]:
        # FlashAttention-2 splits each head over enough long thread blocks to cover the GPU. They
        # run in waves, and each has a float32 query gradient that is zeroed and summed.
        rows = query["shape"][0] * query["shape"][heads]
        splits = ceil(MULTIPROCESSORS / rows)
        waves = splits * rows / MULTIPROCESSORS
        seconds *= ceil(waves) / waves
        if waves <= 1 and arguments.get("is_causal"):
            # The blocks take turns among tiles of 128 keys, so the first has the most to do.
            tiles = ceil(keys / 128)
            seconds *= (tiles + splits) / (tiles + 1)
        seconds += 2 * splits * 4 * prod(query["shape"]) / (PLAIN * rates["memory"])
    return Kernel("attention", seconds, flops=flops)


def operator(event: Json, rates: Json) -> Kernel:
    name = event["name"].partition("::")[2].removesuffix("_")
    if name in MATMULS:
        return matmul(name, event, rates)
    if "attention" in name and (kernel := attention(name, event, rates)):
        return kernel
    arguments = event["arguments"]
    inputs = [value for key, value in arguments.items() if key != "self" or name not in OVERWRITING]
    read, written = list(tensors(inputs)), list(tensors(event["results"]))
    if name in GATHERS:
        read = written
    elif name in SCATTERS:
        read = written = read[1:]
    moved = read + written
    is_plain = len({(tensor["item"], size(tensor)) for tensor in moved if size(tensor) > 8}) <= 1
    share = PLAIN if is_plain and "max" not in name and name != "norm" else MIXED
    if name.startswith(("_foreach", "_fused", "split_with_sizes")):
        share = PLAIN
    if name == "copy":
        source, target = arguments["src"], arguments["self"]
        if innermost(source) not in (None, innermost(target)):
            name, share = "transposing copy", TRANSPOSING
        elif source["item"] != target["item"]:
            name = "cast"
    total = sum(map(size, moved))
    is_known = not any(word in COMPUTE_BOUND for word in name.split("_"))
    return Kernel(name, total / (share * rates["memory"]), total, is_known=is_known)


def own_kernel(event: Json, rates: Json) -> Kernel:
    """A kernel that could not be sampled reads and writes all of its buffers."""
    moved = event["bytes"] or 2 * event["buffers"]
    bandwidth = min(OWN * rates["memory"], THREAD_BANDWIDTH * event["threads"])
    return Kernel(f"{event['name']} (PTX)", moved / bandwidth, moved, is_known=bool(event["bytes"]))


def step_bounds(events: list[Json]) -> list[int]:
    """Where the optimizer starts in each step."""
    bounds, has_computed = [], False
    for index, event in enumerate(events):
        name = event.get("name", "")
        if has_computed and "adam" in name:
            bounds.append(index)
            has_computed = False
        has_computed |= name.endswith("mm")
    return bounds


class Replay:
    """The time of a step is that of the compute stream, by what it runs or waits for."""

    def __init__(self, events: list[Json], rates: Json, node: int | None) -> None:
        self.rates, self.node = rates, node
        operators = [event for event in events if event["kind"] == "operator"]
        self.compute = operators[0]["stream"]
        # Waits of other threads do not delay launches.
        self.launchers = {event["thread"] for event in operators}
        self.host, self.launches = 0.0, events[0]["launches"]
        # By stream, and by link.
        self.clocks: defaultdict[int | str, float] = defaultdict(float)
        self.records: dict[tuple[int, int], float] = {}
        self.totals = Totals()

    def step(self, events: list[Json]) -> Totals:
        self.totals, began = Totals(), self.clocks[self.compute]
        for event in events:
            self.play(event)
            if event["kind"] == "download" and event["bytes"] > LARGE_DOWNLOAD:
                self.totals["host", "parameters"] += event["bytes"] / 4
                self.totals["host", "window"] = self.clocks[self.compute] - began
        # The vote before the optimizer waits for every stream.
        self.host = max(self.host, *self.clocks.values())
        self.stall(self.host, "exposed transfers")
        hidden = self.totals["busy", "nccl"] - self.totals["seconds", "exposed transfers"]
        self.totals["seconds", "sharing the GPU with NCCL"] = self.rates["contention"] * hidden
        return self.totals

    def play(self, event: Json) -> None:
        stream, rates = event["stream"], self.rates
        match event["kind"]:
            case "operator":
                self.launch(stream, operator(event, rates))
            case "ptx":
                self.launch(stream, own_kernel(event, rates))
            case "copy" | "memset" as name:
                moved = event["bytes"]
                self.launch(stream, Kernel(name, moved / (PLAIN * rates["memory"]), moved))
            case "upload" | "download" as link:
                self.transfer(stream, link, event["bytes"] / rates["pcie"])
            case "nccl":
                self.group(stream, event["traffic"], event["peers"])
            case "record":
                self.records[stream, event["tick"]] = max(self.clocks[stream], self.host)
            case "wait":
                until = self.records.get((event["for"][0], event["for"][1]), 0)
                if stream == self.compute:
                    self.stall(until, "exposed transfers")
                self.clocks[stream] = max(self.clocks[stream], until)
            case "synchronize":
                until = self.records.get((stream, event["tick"]), 0)
                if event["thread"] in self.launchers:
                    if stream != self.compute:
                        self.stall(until, "exposed transfers")
                    self.host = max(self.host, until)
            case kind:
                self.totals["unknown", f"event {kind}"] += 1
        if event["launches"] > self.launches:
            self.totals["unknown", "launch without a trace"] += event["launches"] - self.launches
            self.launches = event["launches"]

    def stall(self, until: float, cause: str) -> None:
        self.totals["seconds", cause] += max(until - self.clocks[self.compute], 0)
        self.clocks[self.compute] = max(until, self.clocks[self.compute])

    def launch(self, stream: int, kernel: Kernel) -> None:
        self.host, self.launches = self.host + HOST_PER_LAUNCH, self.launches + 1
        seconds = max(kernel.seconds, SHORTEST_KERNEL)
        if stream == self.compute:
            self.stall(self.host, "launch overhead")
        else:
            self.clocks[stream] = max(self.clocks[stream], self.host) + seconds
        # Kernels of all streams share the GPU.
        self.clocks[self.compute] += seconds
        self.totals["seconds", kernel.name] += seconds
        self.totals["launches", kernel.name] += 1
        self.totals["bytes", kernel.name] += kernel.bytes
        self.totals["flops", kernel.name] += kernel.flops
        self.totals["unknown", kernel.name] += not kernel.is_known

    def group(self, stream: int, traffic: list[list[int]], peers: list[int]) -> None:
        """Each GPU has a network card. A ring, whose peer is -1, uses all cards of a node."""
        moved = {"nvlink": [0.0, 0.0], "network": [0.0, 0.0]}
        for call, peer in zip(traffic, peers, strict=True):
            far = 0 if not self.node else 1 / self.node if peer < 0 else peer >= self.node
            for side, count in enumerate(call):
                moved["network"][side] += far * count
                moved["nvlink"][side] += (1 - far) * count
        times = {link: max(sides) / self.rates[link] for link, sides in moved.items()}
        seconds = NCCL_LATENCY + max(times.values())
        self.host += HOST_PER_GROUP
        self.transfer(stream, max(times, key=times.__getitem__), seconds)
        for link, (sent, _) in moved.items():
            self.totals["sent", link] += sent
        self.totals["busy", "nccl"] += seconds

    def transfer(self, stream: int, link: str, seconds: float) -> None:
        self.host += HOST_PER_LAUNCH
        end = max(self.clocks[stream], self.clocks[link], self.host) + seconds
        if stream == self.compute:
            self.stall(end, "exposed transfers")
        self.clocks[stream] = self.clocks[link] = end


def second_step(events: list[Json], rates: Json, node: int | None = None) -> Totals:
    """From the optimizer of the first step to that of the second.

    With several nodes, each has `node` ranks, and every communicator must span all ranks.
    """
    start, end = step_bounds(events)[:2]
    replay = Replay(events, rates, node)
    replay.step(events[:start])
    return replay.step(events[start:end])


def add_host_update(step: Totals, rates: Json) -> None:
    """A peer copy's update starts with the GPU's, and ends before its next gradient is complete."""
    seconds = step["host", "parameters"] / rates["peer_update"]
    step["seconds", "update of the peer copy"] = max(seconds - step["host", "window"], 0)
