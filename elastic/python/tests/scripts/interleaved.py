"""interleaved.py MODEL: a sharded job whose micro-batches may run interleaved.

The variables BATCH, STEPS and DTYPE change its micro-batches per step, its steps and its dtype.
"""

import os
import random
import sys
import threading
from contextlib import nullcontext, suppress
from pathlib import Path
from traceback import walk_stack

import torch
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel

import elastic
from elastic._sharding.lanes import Lane

sys.path.insert(0, str(Path(__file__).parents[1]))
import irregular

name = sys.argv[1]
shared, steps_done, temperature = [], [0], [1.0]
has_had_round, flushes, threads = [False], [False], set()


def lanes() -> int:
    frames = (frame for top in sys._current_frames().values() for frame, _ in walk_stack(top))
    return sum(frame.f_code is Lane.run.__code__ for frame in frames)


def die_once() -> None:
    with suppress(FileExistsError):
        Path("killed").mkdir()
        os.kill(os.getpid(), 9)


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear, self.norm = nn.Linear(8, 8), nn.BatchNorm1d(5, affine=False)

    def forward(self, hidden):
        output = nn.functional.dropout(self.norm(self.linear(hidden).float()), 0.2)
        output = output.to(hidden.dtype)
        heads = output[:, None]
        output = nn.functional.scaled_dot_product_attention(heads, heads, heads)[:, 0]
        self.penalty = output.abs().mean()
        if name in ("global", "transient") or (name == "late" and steps_done[0] >= 3):
            shared.append(self.penalty.detach())
        return hidden + output


class Stateful(nn.Module):
    """It skips and repeats layers at random, and keeps a loss in attributes."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(40, 8), nn.Linear(8, 40)
        # With one sample, its gradient is a view of the one that flows on.
        self.position = nn.Parameter(torch.randn(40))
        self.blocks = nn.ModuleList(Block() for _ in range(4))
        self.temperature = 1.0

    def forward(self, ids):
        shared.clear()
        hidden = self.embedding(ids) + self.position.view(1, 5, 8)
        used = [self.blocks[at] for at in (0, 1, 2, 1, 3) if at == 0 or torch.rand(()) < 0.7]
        if name == "root":
            # Only in training, so that no trial shows it.
            used, first = self.blocks, self.head(hidden) if steps_done[0] else hidden
        for block in used:
            hidden = block(hidden)
            if name == "dies" and lanes() == 2:
                die_once()
            if name == "annealed" and lanes() == 2 and steps_done[0] == 3:
                die_once()
            if name == "memory" and lanes() > 2:
                raise torch.OutOfMemoryError("a double of a full GPU")
            if name == "fragile" and lanes() > 2:
                raise KeyError("too many at once")
        if name == "root":
            hidden = hidden + first[..., :8]
        return self.head(hidden / (temperature[0] * self.temperature)) * (
            1 + sum(shared or [block.penalty for block in used])
        )


def stateful_loss(model, ids):
    if name == "bug" and steps_done[0] == 1 and torch.equal(ids[0], data[13]):
        raise KeyError("a bad sample")
    if name == "skipped" and torch.equal(ids[0], data[2]):
        raise KeyError("a bad sample")
    if name == "first" and torch.equal(ids[0], data[0]):
        raise KeyError("a bad sample")
    if name == "annealed":
        assert (sys.float_info.min / 2 == 0) == flushes[0]
    threads.add(threading.get_native_id())
    assert len(threads) <= int(os.environ.get("THREADS", sys.maxsize))
    has_had_round[0] |= lanes() > 0
    if name == "transient" and has_had_round[0] and not lanes():
        with suppress(FileExistsError):
            Path("raised").mkdir()
            raise OSError("a double of a failed read")
    if name == "restores":
        before, temperature[0] = temperature[0], 0.5
        with torch.no_grad():
            model(ids[:, 1:])
        temperature[0] = before
    cast = (
        torch.autocast("cpu", cache_enabled=name != "no-cache")
        if name in ("cached", "no-cache", "root")
        else nullcontext()
    )
    with sdpa_kernel(SDPBackend.MATH), cast:
        logits = model(ids[:, :-1]).float().flatten(0, 1)
    is_noisy = name == "noisy" or (name == "noisy-later" and has_had_round[0])
    if is_noisy and torch.equal(ids[0], data[1]):
        # A double of a kernel that adds with atomics.
        logits = logits * (1 + random.SystemRandom().random() / 100)
    if os.environ.get("NOISY_GRADIENT") == "1":
        logits.register_hook(lambda gradient: gradient * (1 + random.SystemRandom().random() / 100))
    # Some micro-batches have no backward pass.
    return nn.functional.cross_entropy(logits, ids[:, 1:].flatten()), int(ids[0, 0]) % 5


def causal_loss(model, ids):
    if name == "reference":
        with torch.no_grad(), model.disable_adapter():
            reference = model(ids, labels=ids).loss
        return nn.functional.softplus(model(ids, labels=ids).loss - reference)
    with torch.autocast("cpu", enabled=name == "autocast"):
        return model(ids, labels=ids).loss


def of_transformers():
    import transformers

    options = {"vocab_size": 40, "hidden_size": 16, "intermediate_size": 24, "use_cache": False}
    options |= {"num_hidden_layers": 3, "num_attention_heads": 2, "num_key_value_heads": 2}
    options |= {"attention_dropout": 0.1, "tie_word_embeddings": name == "tied"}
    if name == "mixtral":
        options |= {"num_local_experts": 4, "output_router_logits": True}
    config = transformers.AutoConfig.for_model(name if name == "mixtral" else "llama", **options)
    model = transformers.AutoModelForCausalLM.from_config(config)
    if name in ("tied", "reentrant", "lora"):
        model.gradient_checkpointing_enable({"use_reentrant": name == "reentrant"})
    for layer in model.model.layers if name == "compiled" else ():
        layer.compile(backend="aot_eager")
    if name in ("lora", "reference"):
        import peft

        lora = peft.LoraConfig(r=2, lora_dropout=0.1, target_modules="all-linear")
        return peft.get_peft_model(model, lora)
    return model


class Segments(nn.Module):
    """As `segments`, each checkpoint recomputes several units."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(40, 384), nn.Linear(384, 40)
        # Wide enough for a mapping of their own, which reads as zeros once it is freed.
        self.layers = nn.Sequential(*(nn.Linear(384, 384) for _ in range(7)))

    def forward(self, ids):
        if name == "wide":
            return self.head(self.layers(self.embedding(ids)))
        checkpoint = torch.utils.checkpoint.checkpoint_sequential
        return self.head(checkpoint(self.layers, 2, self.embedding(ids), use_reentrant=False))


data = torch.randint(40, (240, 6), generator=torch.Generator().manual_seed(0))
if name in ("irregular", "segments", "wide"):
    model, loss = irregular.Model() if name == "irregular" else Segments(), irregular.loss
elif name in ("tied", "reentrant", "mixtral", "lora", "reference", "compiled", "autocast"):
    model, loss = of_transformers(), causal_loss
else:
    model, loss = Stateful(), stateful_loss
optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 1e-2)
options = {
    "steps": int(os.environ.get("STEPS", 3)),
    "global_batch_size": int(os.environ.get("BATCH", 13)),
    "local_batch_size": 1,
    "shuffle": False,
    "max_norm": 1.0,
    "shard": True,
    "dtype": getattr(torch, os.environ.get("DTYPE", "float32")),
    "after_update": lambda step: steps_done.__setitem__(0, step),
}
if name == "annealed":
    for _ in elastic.steps(model, optimizer, data, loss, **options):
        model.temperature *= 0.9
        flushes[0] = torch.set_flush_denormal(True) if steps_done[0] > 1 else False
else:
    # An autocast context around `fit` holds for all of its micro-batches.
    with torch.autocast("cpu", cache_enabled=False) if name == "outer" else nullcontext():
        elastic.fit(model, optimizer, data, loss, **options)
