"""Checks on two null GPUs of 2 GB, in one process because the imports take most of the time.

It ends with the exception of a nondeterministic kernel.
"""

import os
import re
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import accelerate
import pytest
import safetensors.torch
import torch
import transformers
from torch import Tensor, nn

from _elastic import launch

hf: Any = transformers
sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 4, "vocab_size": 64}
config = hf.LlamaConfig(num_attention_heads=2, tie_word_embeddings=True, **sizes)
hf.LlamaForCausalLM(config).save_pretrained("base")
ids = torch.arange(8)

# A test double of what `elastic run` gives to the second of two workers.
worker_double: Any = SimpleNamespace(slot=1)
keys = {
    "elastic": {"device": "auto", "nproc_per_node": 2, "reduction": "ordered"},
    "training": {"seed": 0},
    "checkpoint": {"folder": "checkpoint"},
    "job": {"dump_folder": "outputs"},
}
launch.current = launch.Launch(keys, [], sys.stdout, sys.stderr, worker_double)  # type: ignore[arg-type]
elastic = __import__("elastic")


def load(device_map: object, **options: Any) -> Any:
    return hf.AutoModelForCausalLM.from_pretrained("base", device_map=device_map, **options)


def places(model: nn.Module) -> set[str]:
    return {str(tensor.device) for tensor in (*model.parameters(), *model.buffers())}


def libraries_use_the_workers_gpu() -> None:
    assert hf.TrainingArguments("out").device == elastic.device() == torch.device("cuda:1")
    for device_map in ("auto", "sequential", "cuda", "cuda:0", 0, {"": 0}):
        assert places(load(device_map)) == {"cuda:1"}, device_map
    assert places(load("auto", max_memory={0: "400KB", 1: "400KB"})) == {"cuda:1"}
    budgets = accelerate.utils.get_max_memory({0: "1500MB", 1: "1500MB"})
    assert budgets == {1: torch.cuda.mem_get_info(1)[0]}
    loaded = safetensors.torch.load_file("base/model.safetensors", device="cuda")
    assert {str(tensor.device) for tensor in loaded.values()} == {"cuda:1"}
    log = Path(os.environ["NULL_CUDA_LOG"], f"{os.getpid()}.log").read_text()
    assert re.findall(r"(?m)^context (\d)", log) == ["1"]
    # A script that goes on to use the GPU that it has named.
    teacher, inputs = load("cuda:0"), ids[None].to("cuda:0")
    hidden = teacher.model(inputs).last_hidden_state
    embedded = teacher.get_input_embeddings()(inputs)
    outputs = teacher(input_ids=inputs).logits, hidden, embedded, teacher.lm_head(hidden)
    assert [output.device.index for output in outputs] == [0] * 4
    sys.modules["elastic._gpus"].warn_of_foreign_memory()


def train(model: Any) -> Any:
    args = hf.TrainingArguments("out", max_steps=1, save_strategy="no", disable_tqdm=True)
    rows = [{"input_ids": ids, "labels": ids}] * 8
    elastic.hf(hf.Trainer)(model=model, args=args, train_dataset=rows).train()
    assert places(model) == {"cpu"} and model.lm_head.weight is model.model.embed_tokens.weight
    return model


def a_spread_model_trains_and_returns_to_the_gpu() -> None:
    model = load("auto", max_memory={0: "250KB", 1: "120KB", "cpu": "1GB"})
    assert set(model.hf_device_map.values()) == {0, 1, "cpu"}
    train(model)(input_ids=ids[None])
    assert places(model) == {"cpu"}
    # On zeros, only an exception ends it.
    with pytest.raises(ZeroDivisionError):
        model.generate(ids[None].cuda(), max_new_tokens=1, stopping_criteria=[lambda *_: 1 / 0])
    assert places(model) == {"cuda:0"}


class Scale(nn.Module):
    """Its frozen weight takes 600 MB."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(1))
        self.frozen = nn.Parameter(torch.empty(150_000_000, device="cuda"), requires_grad=False)

    def forward(self, values: Tensor) -> Tensor:
        return self.weight * values


def fit(model: nn.Module, loss: Any, **options: Any) -> None:
    optimizer = torch.optim.SGD(model.parameters())
    sizes = {"global_batch_size": 1, "local_batch_size": 1}
    elastic.fit(model, optimizer, torch.ones(1, 4), loss, steps=1, **sizes, **options)


def a_large_model_makes_room_and_returns_only_if_it_fits() -> None:
    from elastic._base.patching import patched
    from elastic._sharding.sharded import Sharded

    model = Scale()
    in_use: list[int] = []
    forget = Sharded.forget_sources

    def when_shards_are_filled(script: Sharded) -> None:
        in_use.append(torch.cuda.memory_allocated())
        forget(script)

    with patched(Sharded, forget_sources=when_shards_are_filled):
        fit(model, lambda model, batch: model(batch).sum(), shard=True)
    assert 600e6 < in_use[0] < 1200e6
    values = torch.ones(4, device="cuda")
    torch.cuda.empty_cache()
    taken = torch.empty(torch.cuda.mem_get_info()[0] - 10**8, dtype=torch.uint8, device="cuda")
    with pytest.raises(RuntimeError, match="does not fit on cuda:0: it needs 600,000,004 bytes"):
        model(values=values)
    assert places(model) == {"cpu"}
    del taken
    with torch.inference_mode():
        model(values=values)
    assert places(model) == {"cuda:0"} and not model.weight.is_inference()


def nondeterministic_loss(model: nn.Module, batch: Tensor) -> Tensor:
    torch.histc(batch)
    return torch.sum(model(batch))


libraries_use_the_workers_gpu()
launch.current = None
torch.cuda.set_device(elastic.device())
torch.use_deterministic_algorithms(True, warn_only=True)
fit(nn.Linear(4, 4).cuda(), nondeterministic_loss)
torch.use_deterministic_algorithms(False)
a_spread_model_trains_and_returns_to_the_gpu()
a_large_model_makes_room_and_returns_only_if_it_fits()
print("all checks have passed", flush=True)
fit(nn.Linear(4, 4).cuda(), nondeterministic_loss)
