"""The kernel choices of scripts on GPUs, as far as a CPU can compute them.

`test_gpus.py` has their launches, and what a job records.
"""

import math
import os
import random
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from flash_double import FlashDouble
from harness import SCRIPTS, run, weights
from torch import Tensor

CPU = torch.device("cpu")
TIME = 24
LAYERS = 2


@pytest.fixture
def flash(monkeypatch: pytest.MonkeyPatch) -> Iterator[FlashDouble]:
    """The double also takes float32, in which a wrong mask cannot hide behind rounding."""
    from transformers import AttentionInterface

    from elastic._kernels import attention, choices

    functions = AttentionInterface._global_mapping
    monkeypatch.setitem(functions, "sdpa", functions["sdpa"])
    monkeypatch.setattr(attention, "DTYPES", (torch.float32,))
    monkeypatch.setattr(attention, "checked", set())
    monkeypatch.setattr(choices, "in_effect", set())
    double = FlashDouble()
    yield double
    double.close()


def make_model(family: str = "llama", **more: Any) -> Any:
    import transformers

    sizes = {"hidden_size": 16, "intermediate_size": 16, "vocab_size": 32, "head_dim": 8}
    sizes |= {"num_hidden_layers": LAYERS, "num_attention_heads": 4, "num_key_value_heads": 2}
    if family == "gemma3_text":
        kinds = ["sliding_attention", "full_attention"]
        more |= {"head_dim": 256, "sliding_window": 5, "layer_types": kinds}
    more.setdefault("initializer_range", 0.3)
    config = transformers.AutoConfig.for_model(family, use_cache=False, **sizes | more)
    torch.manual_seed(0)
    return transformers.AutoModelForCausalLM.from_config(config, attn_implementation="sdpa").train()


def enable(model: Any, flash: FlashDouble) -> None:
    from elastic._kernels.attention import use_varlen_attention

    use_varlen_attention(model, CPU)
    flash.calls.clear()


def padded(*spans: tuple[int, int]) -> dict[str, Tensor]:
    rows = [[begin <= at < end for at in range(TIME)] for begin, end in spans]
    return {"attention_mask": torch.tensor(rows).long()}


def packed(*rows: list[int]) -> dict[str, Tensor]:
    positions = [[at for length in row for at in range(length)] for row in rows]
    return {"position_ids": torch.tensor(positions)}


def results(model: Any, batch: dict[str, Tensor]) -> list[Tensor]:
    """The logits and the gradients. The loss also reads the padding, as careless labels do."""
    torch.manual_seed(0)
    tokens = torch.randint(32, (len(next(iter(batch.values()))), TIME))
    model.zero_grad()
    output = model(input_ids=tokens, labels=tokens, num_items_in_batch=torch.tensor(40.0), **batch)
    output.loss.backward()
    return [output.logits, *(parameter.grad for parameter in model.parameters())]


BATCHES = {
    "right padding": padded((0, TIME), (0, 9), (0, 1)),
    "left padding": padded((7, TIME), (0, TIME)),
    "both sides, and an empty row": padded((3, 20), (0, 0), (11, 13)),
    "padding-free": packed([7, 1, 13, 3]),
    "packed rows": packed([10, 14], [TIME], [20, 1, 1, 1, 1]),
}


@pytest.mark.parametrize("family", ["llama", "gemma3_text"])
def test_padded_and_packed_batches_give_the_results_of_sdpa(
    family: str, flash: FlashDouble
) -> None:
    model = make_model(family)
    expected = {name: results(model, batch) for name, batch in BATCHES.items()}
    enable(model, flash)
    for name, batch in BATCHES.items():
        flash.calls.clear()
        torch.testing.assert_close(results(model, batch), expected[name], rtol=1e-4, atol=1e-4)
        assert len(flash.calls) == LAYERS, name


@pytest.mark.parametrize("reentrant", [False, True])
def test_a_mask_is_read_once_for_all_layers_and_their_recomputation(
    reentrant: bool, flash: FlashDouble, monkeypatch: pytest.MonkeyPatch
) -> None:
    from elastic._kernels import documents

    model = make_model()
    enable(model, flash)
    expected = results(model, BATCHES["right padding"])
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    reads = []
    summarize = documents.summarize
    monkeypatch.setattr(documents, "summarize", lambda mask: reads.append(1) or summarize(mask))
    flash.calls.clear()
    torch.testing.assert_close(results(model, BATCHES["right padding"]), expected, rtol=0, atol=0)
    assert (len(reads), len(flash.calls)) == (1, 2 * LAYERS)
    assert not documents.layouts, "a layout has outlived its mask"


def test_the_first_use_of_a_mask_leaves_no_trace_of_its_modes(flash: FlashDouble) -> None:
    """Later uses take the layout from the cache, and run no operators for it."""
    from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

    from elastic._kernels import documents, varlen

    inputs = [torch.randn(1, 2, TIME, 8, requires_grad=True) for _ in range(3)]

    def loss(mask: Tensor) -> Tensor:
        output = varlen.attend(inputs, documents.layout_of(mask), None)
        return (output * torch.arange(8)).square().sum()

    def save_ranges() -> Any:
        return create_selective_checkpoint_contexts([torch.ops.aten.arange.default])

    masks = [torch.ones(1, 1, TIME, TIME, dtype=torch.bool).tril() for _ in range(3)]
    expected = torch.autograd.grad(loss(masks[0]), inputs)
    with torch.inference_mode():
        loss(masks[1])
    assert all(map(torch.equal, torch.autograd.grad(loss(masks[1]), inputs), expected))
    selective = checkpoint(loss, masks[2], use_reentrant=False, context_fn=save_ranges)
    assert all(map(torch.equal, torch.autograd.grad(selective, inputs), expected))


def test_autocast_decides_the_dtype(flash: FlashDouble, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elastic._kernels.attention.DTYPES", (torch.bfloat16, torch.float16))
    model, batch = make_model(initializer_range=0.02), BATCHES["padding-free"]
    enable(model, flash)
    expected = results(model, batch)
    assert not flash.calls, "FlashAttention has no float32"
    with torch.autocast("cpu", torch.bfloat16):
        found = results(model, batch)
    assert len(flash.calls) == LAYERS
    torch.testing.assert_close(found, expected, rtol=0.05, atol=0.01, check_dtype=False)


def test_what_flash_attention_cannot_express_keeps_its_bits(flash: FlashDouble) -> None:
    from torch.nn.attention import SDPBackend, sdpa_kernel

    model, with_dropout = make_model(), make_model(attention_dropout=0.5)
    batch = BATCHES["right padding"]
    causal = torch.ones(1, 1, TIME, TIME, dtype=torch.bool).tril()
    prefix = causal | (torch.arange(TIME) < 4)
    bias = torch.randn(1, 4, TIME, TIME)

    def everything() -> list[object]:
        found: list[object] = [
            results(model, {"attention_mask": (torch.arange(TIME) != 5).long()[None]}),
            results(model, {"attention_mask": prefix}),
            results(model, {"attention_mask": torch.where(causal, bias[:, :1], -math.inf)}),
            results(model, batch | {"position_bias": bias}),
            results(with_dropout, batch),
        ]
        with sdpa_kernel(SDPBackend.MATH):
            found.append(results(model, batch))
        with torch.inference_mode():
            found.append(model(input_ids=batch["attention_mask"], **batch).logits)
        return found

    expected = everything()
    enable(model, flash)
    torch.testing.assert_close(everything(), expected, rtol=0, atol=0)
    assert not flash.calls


def test_caches_and_compiled_code_take_the_plain_path(flash: FlashDouble) -> None:
    from transformers import AttentionInterface

    plain = AttentionInterface()["sdpa"]
    enable(make_model(), flash)
    attention = AttentionInterface()["sdpa"]
    module = SimpleNamespace(is_causal=True)
    query, key, value = torch.randn(3, 1, 2, TIME, 8)
    mask = torch.ones(1, 1, TIME, TIME, dtype=torch.bool).tril()
    cached = module, query[:, :, -3:], key, value, mask[:, :, -3:]
    assert torch.equal(attention(*cached)[0], plain(*cached)[0])
    whole = module, query, key, value, mask
    compiled = torch.compile(attention, backend="eager", fullgraph=True)
    assert torch.equal(compiled(*whole)[0], plain(*whole)[0])
    assert not flash.calls
    attention(*whole)
    mask[:, :, 10:, :10] = False
    attention(*whole)
    assert flash.calls == [[TIME], [10, TIME - 10]]


def random_mask(draw: random.Random, time: int) -> Tensor:
    """One row of documents, each with padding on either side."""
    documents, is_key = [], []
    while len(documents) < time:
        before, after = draw.choice([0, 0, 2]) * (not documents), draw.choice([0, 0, 1, 5])
        is_key += [False] * before + [True] * draw.randint(1, 7) + [False] * after
        documents += [len(documents)] * (len(is_key) - len(documents))
    numbers = torch.tensor(documents[:time])
    return ((numbers == numbers[:, None]) & torch.tensor(is_key[:time])).tril()


def test_any_mask_is_computed_exactly_or_left_alone(
    flash: FlashDouble, monkeypatch: pytest.MonkeyPatch
) -> None:
    from elastic._kernels import documents, varlen

    monkeypatch.setattr(documents, "LONG_DOCUMENT", 6)
    monkeypatch.setattr(documents, "MAX_DOCUMENTS", 3)
    refused = 0
    for seed in range(400):
        draw = random.Random(seed)
        batch, time = draw.randint(1, 3), draw.randint(3, 12)
        mask = torch.stack([random_mask(draw, time) for _ in range(batch)])[:, None]
        mask = mask.triu(-draw.choice([0, 2, 4, time]))
        for _ in range(flips := draw.choice([0, 1, 2])):
            mask[draw.randrange(batch), 0, draw.randrange(time), draw.randrange(time)] ^= True
        if (layout := documents.layout_of(mask)) is None:
            assert flips, seed
            refused += 1
            continue
        inputs = [torch.randn(batch, heads, time, 8, requires_grad=True) for heads in (4, 2, 2)]
        plain = torch.nn.functional.scaled_dot_product_attention(*inputs, mask, enable_gqa=True)
        gradient = torch.randn(batch, time, 4, 8)
        found, expected = (
            [output, *torch.autograd.grad(output, inputs, gradient)]
            for output in (varlen.attend(inputs, layout, None), plain.transpose(1, 2))
        )
        torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4, msg=f"seed {seed}")
    assert 100 < refused < 270
    assert max(map(len, flash.calls)) == 3
    assert {len(call) for call in flash.calls if max(call) > 6} == {1}


@pytest.mark.parametrize("fault", ["extra_window", "gradient_factor", "no kernel"])
def test_a_wrong_kernel_falls_back_with_a_warning(
    fault: str, flash: FlashDouble, capsys: pytest.CaptureFixture[str]
) -> None:
    from elastic._kernels import choices

    model, batch = make_model(), BATCHES["padding-free"]
    expected = results(model, batch)
    if fault == "no kernel":
        flash.close()
    else:
        setattr(flash, fault, {"extra_window": 1, "gradient_factor": math.nan}[fault])
    enable(model, flash)
    assert capsys.readouterr().err.count("FlashAttention failed its check") == 1
    torch.testing.assert_close(results(model, batch), expected, rtol=0, atol=0)
    assert not flash.calls and not choices.in_effect


def test_campaign_rounds_and_a_second_node_keep_the_bits_of_packed_batches() -> None:
    script = SCRIPTS / "packed_on_double.py"
    alone = run(1, "--parallelism.fsdp_max_micro_batches=1", script).finish()
    in_rounds = run(
        2, "--fresh", "--min-nodes=2", "--parallelism.fsdp_max_micro_batches=4", script
    ).finish()
    assert "micro-batches share" in in_rounds, in_rounds
    assert weights(alone) == weights(in_rounds)


def test_campaign_a_node_that_falls_back_is_refused() -> None:
    flags = ["--min-nodes=2", "--elastic.max_failures=1", SCRIPTS / "packed_on_double.py"]
    job = run(2, *flags, "--", "one worker is wrong")
    job.until(lambda: "refused: the canary step" in job.output())
    assert job.output().count("FlashAttention failed its check") == 1, job.output()


class TiledSum:
    """Stands for a Triton kernel. Its result depends on its tile, and the largest does not fit."""

    def __init__(self) -> None:
        self.fn = lambda values, tile: None
        self.tiles: list[int] = []

    def run(self, values: Any, tile: int, **_: object) -> float:
        from triton.runtime.errors import OutOfResources

        self.tiles.append(tile)
        if tile * values.itemsize > 1024:
            raise OutOfResources(tile, 256, "shared memory")
        return float(sum(values.reshape(-1, tile).sum(1)))


def test_the_pinned_autotuner_chooses_alike_whatever_it_measures(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from triton.runtime import autotuner as triton

    from elastic._kernels.autotuner import pin

    values = np.random.default_rng(0).normal(size=4096).astype(np.float32)

    def make(seed: int, **options: Any) -> Any:
        noise = random.Random(seed)
        configs = [triton.Config({"tile": tile}) for tile in (512, 256, 64, 32)]
        options["do_bench"] = lambda call, quantiles: [call() or noise.random() for _ in quantiles]
        return triton.Autotuner(TiledSum(), ["values"], configs, [], None, None, **options)

    assert len({make(seed).run(values) for seed in range(6)}) > 1
    monkeypatch.setattr(triton, "Autotuner", type("Autotuner", (triton.Autotuner,), {}))
    pin(triton)
    # The stock disk cache would need a GPU's driver.
    tuners = [make(seed, cache_results=True) for seed in range(6)]
    assert {tuner.run(values) for tuner in tuners} == {TiledSum().run(values, 256)}
    assert tuners[0].fn.tiles == [512, 256, 256], "one trial each, and then the real launch"
    tuners[0].run(values.astype(np.float64))
    assert tuners[0].best_config.kwargs == {"tile": 64}
    assert capsys.readouterr().err.count("ELASTIC_PIN_AUTOTUNER=0") == 1


def test_a_job_keeps_the_choices_that_it_began_with(monkeypatch: pytest.MonkeyPatch) -> None:
    from _elastic import launch
    from elastic._kernels import choices

    def applied(facts: str | None, has_trained: bool = True, on_gpu: bool = True) -> list[bool]:
        stored = facts and launch.Stored("data", facts, has_trained)
        config = {"elastic": {"reduction": "ordered"}}
        monkeypatch.setattr(launch, "current", launch.Launch(config, [], None, None, stored=stored))
        return [choices.applies(choice, on_gpu) for choice in choices.VARIABLES]

    monkeypatch.setenv(choices.WORKSPACE, ":16:8")
    released = "facts; initial_weights=0.5; program=0"
    recorded = f"{released}; kernels=pinned_autotuner varlen_attention"
    assert applied(None) == applied(recorded) == applied(released, False) == [True, True]
    assert applied(released) == applied(None, on_gpu=False) == [False, False]
    assert applied(f"{released}; kernels=varlen_attention") == [False, True]
    monkeypatch.setenv("ELASTIC_VARLEN_ATTENTION", "0")
    assert applied(recorded) == applied(None) == [True, False]
    assert choices.of_job(True) == ["pinned_autotuner"]
    monkeypatch.setenv("ELASTIC_PIN_AUTOTUNER", "off")
    with pytest.raises(ValueError, match="ELASTIC_PIN_AUTOTUNER must be 0 or 1, not 'off'"):
        applied(None)


def test_only_new_jobs_on_recent_torch_leave_the_cublas_workspace_unset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from _elastic import launch
    from elastic._kernels import choices

    def chosen(facts: str | None, version: str = "2.10.0+cu128", **environment: str) -> str | None:
        stored = facts and launch.Stored("data", facts)
        with monkeypatch.context() as patch:
            patch.setattr(launch, "current", launch.Launch({}, [], None, None, stored=stored))
            patch.setattr(torch, "__version__", type(torch.__version__)(version))
            patch.setattr(os, "environ", environment)
            patch.setattr(choices, "device", lambda: torch.device("cuda", 0))
            patch.setattr(choices, "in_effect", set())
            choices.choose_cublas_workspace()
            is_unset = choices.WORKSPACE not in environment
            assert bool(choices.in_effect) == is_unset
            assert facts or (choices.DEFAULT_WORKSPACE in choices.of_job(True)) == is_unset
        return environment.get(choices.WORKSPACE)

    recorded = "facts; kernels=default_cublas_workspace"
    assert chosen(None) is chosen(recorded) is None
    assert chosen("facts; program=0") == ":4096:8"
    assert chosen(None, "2.9.1") == chosen(recorded, "2.6.0") == ":4096:8"
    assert chosen(None, CUBLAS_WORKSPACE_CONFIG=":16:8") == ":16:8"
