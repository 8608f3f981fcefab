"""The built-in models in plain PyTorch, as an independent reference for tests and benchmarks.
`weights` is a dict under the checkpoint's names. With tied embeddings it has no output weight.
"""

import torch
import torch.nn.functional as F
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save


def load(checkpoint, scratch):
    """The nested state dict of a DCP directory, read by PyTorch itself."""
    dcp_to_torch_save(checkpoint, scratch)
    return torch.load(scratch, map_location="cpu", weights_only=False)


def parameters(state):
    """The model's part of a torchtitan state dict, which is flat at top level."""
    apart = {"optimizer", "lr_scheduler", "train_state", "dataloader"}
    return {name: value for name, value in state.items() if name not in apart}


def angles(shape, time, dtype):
    """Angles of the rotary embedding, [time, head_dim / 2]."""
    head_dim = shape["head_dim"] or shape["dim"] // shape["n_heads"]
    exponents = torch.arange(0, head_dim, 2).to(dtype) / head_dim
    frequencies = 1.0 / shape["rope_theta"] ** exponents
    if scaling := shape["rope_scaling"]:
        wavelength = 2 * torch.pi / frequencies
        context = scaling["original_context"]
        low, high = scaling["low_freq_factor"], scaling["high_freq_factor"]
        smooth = ((context / wavelength - low) / (high - low)).clamp(0, 1)
        frequencies = smooth * frequencies + (1 - smooth) * frequencies / scaling["factor"]
    return torch.outer(torch.arange(time).to(dtype), frequencies)


def rotate(x, angles, halves):
    """Applies RoPE to [batch, time, heads, head_dim], pairing a head's halves or neighbors."""
    cos, sin = angles.cos()[None, :, None], angles.sin()[None, :, None]
    a, b = x.chunk(2, -1) if halves else (x[..., ::2], x[..., 1::2])
    turned = (a * cos - b * sin, b * cos + a * sin)
    return torch.cat(turned, -1) if halves else torch.stack(turned, -1).flatten(3)


def forward(shape, weights, ids, boundary=None):
    """Logits [batch, time, vocab_size] of ids [batch, time]. With a boundary, the token
    that ends documents ({"after": id}) or begins them ({"before": id}), each document is
    computed alone."""
    if boundary is None:
        return decoder(shape, weights, ids)
    (kind, token), = boundary.items()
    rows = []
    for row in ids:
        ends = (row == token).nonzero().flatten() + (kind == "after")
        cuts = sorted({0, len(row), *ends.tolist()})
        documents = [row[None, a:b] for a, b in zip(cuts, cuts[1:])]
        rows.append(torch.cat([decoder(shape, weights, one) for one in documents], 1))
    return torch.cat(rows)


def experts(shape, weights, at, h, routers):
    """Top-k routing by a softmax over all experts. The router's logits are added to `routers`."""
    routers.append(F.linear(h, weights[at + "router.gate.weight"]))
    scores, chosen = routers[-1].softmax(-1).topk(shape["top_k"])
    w1, w2, w3 = (weights[f"{at}experts.w{n}"][chosen] for n in "123")
    inner = F.silu(torch.einsum("btkhd,btd->btkh", w1, h)) * torch.einsum("btkhd,btd->btkh", w3, h)
    return torch.einsum("btkdh,btkh,btk->btd", w2, inner, scores)


def decoder(shape, weights, ids, routers=None):
    """Logits for one document per row. GPT-2 has biases, learned positions and GELU.
    Qwen 3 normalizes queries and keys, and its RoPE pairs the halves of a head."""
    name, eps = shape["name"], shape["norm_eps"]
    gpt2 = name == "gpt2"
    batch, time = ids.shape
    x = F.embedding(ids, weights["tok_embeddings.weight"])
    if gpt2:
        x = x + weights["pos_embeddings.weight"][:time]
    else:
        turns = angles(shape, time, x.dtype)

    def norm(x, module):
        weight = weights[f"{module}.weight"]
        if gpt2:
            return F.layer_norm(x, weight.shape, weight, weights[f"{module}.bias"], eps)
        return F.rms_norm(x, weight.shape, weight, eps)

    def linear(x, module):
        return F.linear(x, weights[f"{module}.weight"], weights.get(f"{module}.bias"))

    for layer in range(shape["n_layers"]):
        at = f"layers.{layer}."
        h = norm(x, at + "attention_norm")
        heads = shape["n_heads"], shape["n_kv_heads"], shape["n_kv_heads"]
        q, k, v = (linear(h, f"{at}attention.{part}").view(batch, time, count, -1)
                   for part, count in zip(("wq", "wk", "wv"), heads))
        if name == "qwen3":
            q, k = norm(q, at + "attention.q_norm"), norm(k, at + "attention.k_norm")
        if not gpt2:
            q, k = (rotate(y, turns, name.startswith("qwen")) for y in (q, k))
        q, k, v = (y.transpose(1, 2) for y in (q, k, v))
        mixed = F.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
        x = x + linear(mixed.transpose(1, 2).reshape(batch, time, -1), at + "attention.wo")
        h = norm(x, at + "ffn_norm")
        if at + "moe.router.gate.weight" in weights:
            x = x + experts(shape, weights, at + "moe.", h, routers)
            continue
        inner = linear(h, at + "feed_forward.w1")
        if gpt2:
            inner = F.gelu(inner, approximate="tanh")
        else:
            inner = F.silu(inner) * linear(h, at + "feed_forward.w3")
        x = x + linear(inner, at + "feed_forward.w2")
    output = weights.get("output.weight", weights["tok_embeddings.weight"])
    return F.linear(norm(x, "norm"), output)
