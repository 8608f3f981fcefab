"""The keys by which a restart or a joining node is recognized as the same job.

`job.script_fingerprint` has the data and the hyperparameters, and then `; name=value` for each
further fact of the experiment. The first releases stored no such facts, and their jobs get none.
"""

import math
from collections.abc import Iterable
from contextlib import suppress

import torch

from _elastic.launch import Stored

from ._optimizers import members
from ._script import Script
from ._tensors import digest

# Elements from each end of a parameter. A mapped model must not be read in full.
SAMPLE = 256
# Another CPU may round a random initialization differently.
TOLERANCE = 2e-5


def identity(script: Script, stored: Stored | None) -> dict[str, str]:
    model = getattr(script.model, "_orig_mod", script.model)
    tensors: list[object] = [entry for entry in script.state.export()[1] if entry.in_model]
    tensors += [outline] if (outline := script.outline()) else []
    optimizer = "-".join(type(one).__name__ for one in members(script.state.optimizer))
    facts = (script.facts or schedule_of(script)) | settings_of(model)
    weights = sketch(script.initial_weights())
    known = float(stored.facts.get("initial_weights", "nan")) if stored else math.nan
    facts = facts | {"initial_weights": known if abs(weights - known) < TOLERANCE else weights}
    return script.keys() | {
        "model.name": "python",
        "model.flavor": f"{type(model).__name__}-{digest(tensors)[:8]}-{optimizer}",
        "job.script_fingerprint": script.fingerprint()
        + ("" if stored and stored.is_legacy else Stored.format(facts)),
        "elastic.device": script.device.type,
    }


def sketch(weights: Iterable[torch.Tensor]) -> float:
    """A number that changes with the weights, but little with their rounding."""
    total = 0.0
    for index, tensor in enumerate(weights):
        flat = tensor.data.reshape(-1)
        values = torch.cat([flat[:SAMPLE], flat[-SAMPLE:]]).cpu().float().nan_to_num().double()
        factors = (torch.arange(len(values), device="cpu").double().square() + index).cos()
        total += float(values @ factors / (1 + values.norm()))
    return round(total, 7)


def dropout_rates(model: torch.nn.Module) -> list[float]:
    named = (pair for module in model.modules() for pair in vars(module).items())
    rates = (value for name, value in named if name == "p" or "drop" in name)
    return sorted({rate for rate in rates if isinstance(rate, float) and rate > 0})


def settings_of(model: torch.nn.Module) -> dict[str, object]:
    """What sweeps often vary, and the weights do not show."""
    config = getattr(model, "peft_config", None)
    adapters = list(config.values()) if isinstance(config, dict) else [config]
    facts = {"dropout": dropout_rates(model)}
    for name in ("lora_alpha", "use_rslora"):
        facts[name] = [value for one in adapters if (value := getattr(one, name, None))]
    return {name: values for name, values in facts.items() if values}


def schedule_of(script: Script) -> dict[str, object]:
    """A `LambdaLR`'s state dict leaves out its functions, so they are sampled."""
    values = []
    for scheduler in members(script.state.scheduler):
        for function in getattr(scheduler, "lr_lambdas", ()):
            for power in range(12):
                # It may not be defined after the last step.
                with suppress(Exception):
                    values.append(f"{function(3**power):.6g}")
    return {"schedule": digest(values)[:8]} if values else {}
