"""Writes inputs and the results of bitsandbytes or torchao: quantize.py nf4|float8 FILE."""

import dataclasses
import sys
from typing import Any

import torch
from safetensors.torch import save_file


def nf4() -> dict[str, torch.Tensor]:
    import bitsandbytes

    functional: Any = bitsandbytes.functional
    weight = torch.randn(192, 256) * torch.rand(192, 1)
    weight[3, :64] = 0
    out = {"weight": weight}
    for name, double in [("Nf4", False), ("Nf4Double", True)]:
        codes, state = functional.quantize_4bit(
            weight, blocksize=64, quant_type="nf4", compress_statistics=double
        )
        fields = [codes, state.absmax]
        if double:
            fields += [state.state2.absmax, state.offset.repeat(3)]
        count = fields[-1].numel()
        out[f"{name}.records"] = torch.cat(
            [field.view(count, -1).view(torch.uint8) for field in fields], 1
        )
        out[f"{name}.values"] = functional.dequantize_4bit(codes, state)
    return out


def float8() -> dict[str, torch.Tensor]:
    from torchao.float8 import Float8LinearConfig, convert_to_float8_training

    out = {
        "x": torch.randn(2, 16, 48) * torch.rand(2, 16, 1) * 30,
        "weight": torch.randn(64, 48) * torch.rand(64, 1),
        "gradient": torch.randn(2, 16, 64) * 1e-4,
    }
    for name in ["tensorwise", "rowwise", "rowwise_with_gw_hp"]:
        plain = torch.nn.Linear(48, 64, bias=False)
        plain.weight.data.copy_(out["weight"])
        config = dataclasses.replace(Float8LinearConfig.from_recipe_name(name), emulate=True)
        layer = convert_to_float8_training(plain, config=config)
        x = out["x"].clone().requires_grad_()
        y = layer(x)
        out[f"{name}.x"], out[f"{name}.weight"] = torch.autograd.grad(
            y, [x, layer.weight], out["gradient"]
        )
        out[f"{name}.out"] = y.detach()
    return out


if __name__ == "__main__":
    torch.manual_seed(0)
    tensors = {"nf4": nf4, "float8": float8}[sys.argv[1]]()
    save_file({name: tensor.contiguous() for name, tensor in tensors.items()}, sys.argv[2])
