"""Counts what a `Trainer`'s micro-batch computes, from which `elastic plan` gives a rough time.

The counts come from the shapes of the model's matrices, so they hold for any architecture. The
recurrences of linear attention are left out: with their fast kernels they take little.
"""

import math
from collections.abc import Sized
from typing import Any

import numpy as np

# These are fitted to traces of the generated script on a GPU double, for Llama 3 8B and Gemma 3
# 4B at 1,024 and 8,192 tokens. Bytes are scaled to the full bandwidth of a GPU's memory.
# Times that a pass moves each input and output of a matrix, and of a matrix of an adapter.
ACTIVATION_PASSES = 2.5
ADAPTER_PASSES = 4.5
# Bytes that a pass moves for each element of a norm, which takes many kernels in float32.
NORM_BYTES = 90
# Bytes that the loss moves for each logit.
LOGIT_BYTES = 40
# Bytes that each trained weight moves in a micro-batch for its gradient, and in a step's update.
GRADIENT_BYTES = 16
UPDATE_BYTES = 56
# Bytes that a pass moves to dequantize a weight.
DEQUANTIZE_BYTES = 4
# What attention's deterministic backward pass takes, in forward passes.
ATTENTION_BACKWARD = 4.3
# The kernels of a pass for each matrix, adapter's matrix, norm, and matrix that is dequantized.
LAUNCHES = 4
ADAPTER_LAUNCHES = 2.5
NORM_LAUNCHES = 12
DEQUANTIZE_LAUNCHES = 4
# The time in which Python launches one. It is assumed: a busy 2.4 GHz EPYC took 30 to 50 us.
LAUNCH_SECONDS = 25e-6
# The types of layers whose time does not grow with the context.
WITHOUT_ATTENTION = {"linear_attention", "mamba", "conv", "moe", "mlp"}


def describe_work(trainer: Any, examples: Any) -> dict[str, object]:
    """The keys are those of `Work` in engine/settings/src/derived/script_sizes.rs."""
    model, args = trainer.model, trainer.args
    config = model.config.get_text_config()
    head = model.get_output_embeddings().weight
    batch = args.per_device_train_batch_size
    lengths, useful, labelled = sample_lengths(examples, batch)
    tokens = batch * lengths.mean()
    is_new = hasattr(model, "is_activation_checkpointing")
    recomputes = model.is_activation_checkpointing if is_new else model.is_gradient_checkpointing
    # A forward pass, the gradient of its inputs, and perhaps the forward pass again.
    passes = 2 + bool(recomputes or args.gradient_checkpointing)
    recomputes = passes > 2
    # DPO's reference model takes a forward pass too.
    passes += hasattr(trainer, "ref_model")
    element = 2 if args.bf16 else 4

    top_k = getattr(config, "num_experts_per_tok", None) or getattr(config, "top_k_experts", 1)
    # Ranks share the update as they share the micro-batches, so each of those bears a part.
    updates = UPDATE_BYTES / (args.gradient_accumulation_steps * args.world_size)
    trained = sum(weight.numel() for weight in model.parameters() if weight.requires_grad)
    matmul = 2 * batch * labelled * head.numel() * (2 + head.requires_grad)
    moved = LOGIT_BYTES * batch * labelled * len(head) + (GRADIENT_BYTES + updates) * trained
    launches = 0.0
    for name, weight in model.get_decoder().named_parameters():
        shape = getattr(weight, "quant_state", weight).shape
        if len(shape) == 1 and name.endswith("norm.weight"):
            # A narrower one is applied to each head.
            heads = getattr(layer_config(config, 0), "num_attention_heads", 1)
            moved += passes * NORM_BYTES * tokens * min(shape[0] * heads, config.hidden_size)
            launches += passes * NORM_LAUNCHES
        if len(shape) < 2 or config.vocab_size in shape:
            continue
        used = top_k if len(shape) == 3 and "experts" in name else 1
        is_adapter, is_quantized = "lora_" in name, hasattr(weight, "quant_state")
        matmul += 2 * tokens * used * math.prod(shape[-2:]) * (passes + weight.requires_grad)
        traffic = ADAPTER_PASSES if is_adapter else ACTIVATION_PASSES
        moved += passes * traffic * element * tokens * used * sum(shape[-2:])
        # Each pass also reads the weights, which is what a short micro-batch waits for.
        read = DEQUANTIZE_BYTES * is_quantized + (element if used > 1 else 0)
        moved += passes * read * math.prod(shape)
        kernels = ADAPTER_LAUNCHES if is_adapter else LAUNCHES + DEQUANTIZE_LAUNCHES * is_quantized
        launches += passes * kernels
    attention = batch * attention_flops(config, lengths) * (passes - 1 + ATTENTION_BACKWARD)
    return {
        "matmul_flops": float(matmul),
        "attention_flops": attention,
        "bytes": float(moved),
        "host_seconds": launches * LAUNCH_SECONDS,
        "is_float32": not args.bf16,
        "recomputes": recomputes,
        "lengths": [useful, float(lengths.mean())],
        "examples": len(examples),
        "held_out": count_examples(trainer.eval_dataset),
    }


def sample_lengths(examples: Any, batch: int) -> tuple[Any, float, float]:
    """The padded lengths of some micro-batches, and an example's mean tokens and labels."""
    chosen = np.random.default_rng(0).permutation(len(examples))[: examples._sample]
    labels = [np.array(examples[int(index)]["labels"]) for index in chosen]
    lengths = np.resize([len(it) for it in labels], (math.ceil(len(labels) / batch), batch))
    labelled = np.mean([(it >= 0).sum() for it in labels])
    return lengths.max(axis=1), float(lengths.mean()), float(labelled)


def attention_flops(config: Any, lengths: Any) -> float:
    """The mean FLOPs of one causal sequence in the forward pass of all layers."""
    kinds = getattr(config, "layer_types", None) or ["full_attention"] * config.num_hidden_layers
    total = 0.0
    for index, kind in enumerate(kinds):
        layer = layer_config(config, index)
        heads = 0 if kind in WITHOUT_ATTENTION else getattr(layer, "num_attention_heads", 0)
        width = heads * (getattr(layer, "head_dim", None) or layer.hidden_size // max(heads, 1))
        window = getattr(layer, "sliding_window", None) if kind == "sliding_attention" else None
        total += np.mean(4 * width * lengths * np.minimum(lengths / 2, window or math.inf))
    return float(total)


def layer_config(config: Any, index: int) -> Any:
    """If layers differ in a size, as Gemma 4's do, the whole model's configuration refuses it."""
    return config.per_layer_config[index] if getattr(config, "is_heterogeneous", False) else config


def count_examples(held_out: Any) -> int:
    datasets = held_out.values() if isinstance(held_out, dict) else [held_out]
    return sum(len(one) for one in datasets if isinstance(one, Sized))
