"""Counts and prices the events of `tracer.cpp`, alike for every way to run a fine-tune."""

import heapq
import json
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import pairwise
from math import ceil, prod

from roofline import OWN, PLAIN, SHORTEST_KERNEL, Json, Kernel, Totals, operator, size

# The memory-efficient kernel's share of FlashAttention-2's rate (arXiv 2307.08691, figures 4 to 6).
MEMORY_EFFICIENT = 0.5
# Attention computes whole tiles, and so half a tile of hidden keys at each edge of what is visible.
TILE = 128
# The kernel of an attention operator that does its matmuls.
MAIN_KERNEL = re.compile("flash_fwd_(splitkv_)?kernel|flash_bwd_dq_dk_dv|fmha_cutlass")
# The blocks of a longer kernel are reported.
LONG_KERNEL = 100e-6
NF4_BYTES = 2.5625

# The bytes that our PTX kernels move, from their arguments.
PTX_BYTES: dict[str, Callable[[list[int]], float]] = {
    "adam": lambda words: 28 * words[4],
    "block_squares": lambda words: 4 * words[2],
    "cross_entropy_backward_bf16": lambda words: 4 * words[3] * words[4],
    "dequantize_nf4_bf16": lambda words: NF4_BYTES * words[3],
    "elastic_add": lambda words: 12 * words[3],
    "logsumexp_bf16": lambda words: 2 * words[3] * words[4],
    "rope_bf16": lambda words: 4 * words[2],
    "sum_tree_bf16": lambda words: words[2] * (2 * words[4] + 4 + 4 * words[5]),
    "sum_tree_f32": lambda words: words[2] * (4 * words[4] + 4 + 4 * words[5]),
    "swiglu_backward_bf16": lambda words: 10 * words[5],
    "swiglu_bf16": lambda words: 6 * words[3],
    "widen_bf16": lambda words: words[2] * (6 + 4 * words[3]),
}
# How often the Triton kernels of TRL's loss move the logits that the last matmul gave.
TRITON_PASSES = {"_forward_kernel": 1, "_backward_kernel": 2}


def read_events(lines: list[str]) -> list[tuple[Json, int]]:
    """Each distinct event with its count. A launch outside any operator gets its kernel's name."""
    counts: Counter[tuple[str, str]] = Counter()
    last_matmul = ""
    for line in lines:
        if line.startswith('{"name":"aten::mm"'):
            last_matmul = line
        counts[line, last_matmul if line.startswith('{"name":""') else ""] += 1
    events = []
    for (line, matmul), count in counts.items():
        event = json.loads(line)
        event["lines"] = [logged.split() for logged in event.get("lines", [])]
        if not event["name"]:
            [logged] = event["lines"]
            event["name"] = logged[3] if logged[0] == "launch" else logged[0]
        if event["name"] in TRITON_PASSES:
            event["logits"] = size(json.loads(matmul)["results"][0])
        events.append((event, count))
    return events


def visible_pairs(queries: int, keys: int, is_causal: bool, window: int | None) -> float:
    whole = ceil(queries / TILE) * ceil(keys / TILE) * TILE**2
    if not is_causal:
        return whole
    reach = keys if window is None else min(window + TILE // 2, keys)
    # The first queries see fewer keys than that.
    short = max(reach - (keys - queries), 0)
    return min(queries * (reach + TILE / 2) - short**2 / 2, whole)


@dataclass(frozen=True)
class Gpu:
    sms: int
    rates: Json

    def price(self, lines: list[str]) -> Totals:
        """`blocks` has the fewest with which each long kernel ran."""
        totals = Totals()
        for event, count in read_events(lines):
            if event["name"] == "tokens":
                totals["tokens", "computed"] += count * event["computed"]
                totals["tokens", "useful"] += count * event["useful"]
                totals["peak", "bytes"] = max(totals["peak", "bytes"], event["peak"])
                continue
            kinds = Counter(line[0] for line in event["lines"])
            totals["waits", event["name"]] += count * kinds["wait"]
            totals["unknown", f"the values of {event['name']}"] += count * kinds["unrepeatable"]
            if launches := sum(kinds[kind] for kind in ("launch", "library", "copy", "memset")):
                kernel, blocks = self.kernel(event)
                if blocks and kernel.seconds > LONG_KERNEL:
                    fewest = totals["blocks", kernel.name] or blocks
                    totals["blocks", kernel.name] = min(fewest, blocks)
                seconds = max(kernel.seconds, launches * SHORTEST_KERNEL)
                totals["seconds", kernel.name] += count * seconds
                totals["launches", kernel.name] += count * launches
                totals["bytes", kernel.name] += count * kernel.bytes
                totals["flops", kernel.name] += count * kernel.flops
                totals["unknown", kernel.name] += count * (not kernel.is_known)
        return totals

    def kernel(self, event: Json) -> tuple[Kernel, int | None]:
        """With its blocks. cuBLAS and cuDNN do not show theirs, and are taken to fill the GPU."""
        launches = [line for line in event["lines"] if line[0] == "launch"]
        launches = [line for line in launches if MAIN_KERNEL.search(line[3])] or launches
        blocks = max((prod(map(int, line[2].split(","))) for line in launches), default=None)
        if "attention" in event["name"]:
            return self.attention(event, blocks), blocks
        kernel = self.on_all_sms(event)
        slowdown = max(self.sms / (blocks or self.sms), 1)
        return replace(kernel, seconds=kernel.seconds * slowdown), blocks

    def on_all_sms(self, event: Json) -> Kernel:
        name = event["name"]
        arguments = event.get("arguments", {})
        kind, *details = event["lines"][0]
        if kind == "copy" and details[1:3] != ["device", "device"]:
            return Kernel("uploads and downloads", int(details[3]) / self.rates["pcie"])
        if name in PTX_BYTES:
            moved = PTX_BYTES[name](event["words"])
        elif name in TRITON_PASSES:
            moved = TRITON_PASSES[name] * event["logits"]
        elif name.startswith("bitsandbytes::") and "Dequantize" in details[-1]:
            name = "dequantize_4bit"
            moved = NF4_BYTES * prod(arguments.get("shapeB") or arguments["shape"])
        elif name in ("copy", "memset"):
            moved = int(details[-1]) * (2 if name == "copy" else 1)
            return Kernel(name, moved / (PLAIN * self.rates["memory"]), moved)
        elif name == "aten::nll_loss_backward":
            # It writes one element of each row. Another operator has zeroed the rest.
            return Kernel("nll_loss_backward", SHORTEST_KERNEL)
        elif "conv_depthwise" in details[-1]:
            # It does not sum over channels, so memory limits it.
            return replace(operator(event, self.rates), is_known=True)
        elif name.startswith("aten::"):
            return operator(event, self.rates)
        else:
            return Kernel(name, 0, is_known=False)
        return Kernel(name, moved / (OWN * self.rates["memory"]), moved)

    def attention(self, event: Json, blocks: int | None) -> Kernel:
        """A kernel that is given a mask computes every pair of a query and a key."""
        name = event["name"].removeprefix("aten::_")
        arguments = event["arguments"]
        query = arguments["query"]["shape"]
        heads, time = (1, 2) if "cudnn" in name else (-2, 1)
        if len(query) == 4:
            documents = [(query[time], arguments["key"]["shape"][time])] * query[0]
        else:
            offsets = [arguments[f"cum_seq_{of}"].get("values") for of in "qk"]
            if not all(offsets):
                return Kernel(name, 0, is_known=False)
            lengths = [[end - start for start, end in pairwise(of)] for of in offsets]
            documents = list(zip(*lengths, strict=True))
        sides = [arguments.get(f"window_size_{side}") for side in ("left", "right")]
        # A window is causal without that flag if one of its sides is 0.
        is_causal = bool(
            arguments.get("is_causal") or arguments.get("custom_mask_type") or 0 in sides
        )
        window = next((side for side in sides if side and side > 0), None)
        per_pair = (10 if "backward" in name else 4) * query[heads] * query[-1]
        flops = [per_pair * visible_pairs(*document, is_causal, window) for document in documents]
        rate = self.rates["cudnn_attention" if "cudnn" in name else "flash_attention"]
        rate *= MEMORY_EFFICIENT if "efficient" in name else 1
        rate = self.rates["float32"] if arguments["query"]["item"] > 2 else rate
        seconds = self.busiest_sm(flops, blocks) * self.sms / rate
        if name == "flash_attention_backward" and event["deterministic"] and blocks:
            # It sums a float32 query gradient for each block of a head.
            splits = blocks / len(documents) / query[heads]
            seconds += splits * 4 * prod(query) / (PLAIN * self.rates["memory"])
        return Kernel(name, seconds, flops=sum(flops))

    def busiest_sm(self, flops: list[float], blocks: int | None) -> float:
        """Each document has as many blocks, and each block goes to the first SM that is free."""
        if not blocks or blocks > 8 * self.sms:
            return sum(flops) / self.sms
        each = max(blocks // len(flops), 1)
        loads = [0.0] * self.sms
        for document in flops * each:
            heapq.heapreplace(loads, loads[0] + document / each)
        return max(loads)
