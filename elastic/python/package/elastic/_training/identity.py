"""The keys by which a restart or a joining node is recognized as the same job.

`job.script_fingerprint` has the data and the hyperparameters, which must be equal.
`job.script_facts` has the facts: other values that tell experiments apart, such as dropout. They
may differ for the same program, because a script can compute them anew at each start. They also
list the job's kernel choices. The first releases stored no facts, and their jobs get none.
"""

import math
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from _elastic.launch import Launch, Stored

from .._base.tensors import digest
from .._kernels import choices
from .._model.optimizers import members
from .._process import warn

if TYPE_CHECKING:
    from .script import Script

# The elements that `sketch` reads at each end of a weight. A mapped model must not be read whole.
SAMPLE = 256
# Another CPU may round a random initialization differently.
TOLERANCE = 2e-5
# Larger files are data, and no part of the program.
MAX_CONFIGURATION = 1 << 20
# The fact of a job that computes its loss in tiles. Jobs up to 0.5.0 never do.
TILED_LOSS = "tiled_loss"


def identity(script: "Script", run: Launch, steps: int) -> dict[str, str]:
    model, stored = getattr(script.model, "_orig_mod", script.model), run.stored
    tensors: list[object] = [entry for entry in script.state.export()[1] if entry.in_model]
    tensors += [outline] if (outline := script.outline()) else []
    optimizer = "-".join(type(one).__name__ for one in members(script.state.optimizer))
    keys = script.config_keys() | {
        "model.name": "python",
        "model.flavor": f"{type(model).__name__}-{digest(tensors)[:8]}-{optimizer}",
        "job.script_fingerprint": script.fingerprint(),
        "elastic.device": script.device.type,
    }
    if (stored and stored.is_legacy) or not run.has_weights:
        return keys
    facts = facts_of(script) | {"program": program_of(run)}
    if stored and stored.facts:
        facts, suffix = reconcile(facts, stored, steps, run["job.reconfigure"])
        keys["job.script_fingerprint"] += suffix
    if run.reader:
        facts["reader"] = str(run.reader)
    if run.token_rows:
        facts["token_rows"] = run.token_rows
    facts.pop(TILED_LOSS, None)
    if run.tiles_loss:
        facts[TILED_LOSS] = "true"
    facts.pop(choices.FACT, None)
    if kernels := choices.of_job(script.device.type == "cuda"):
        facts[choices.FACT] = " ".join(kernels)
    return keys | {"job.script_facts": "facts" + Stored.format(facts)}


def reconcile(
    own: dict[str, str], stored: Stored, steps: int, may_change: bool
) -> tuple[dict[str, str], str]:
    """The facts that an existing job continues with, and the suffix of its fingerprint.

    Another experiment gets a new suffix, so the job needs `--job.reconfigure`.
    """
    old, suffix = stored.facts, "".join(stored.fingerprint.partition("; ")[1:])
    changed = differing(own, old)
    is_same_program = own["program"] == old.get("program")
    if stored.steps != steps and stored.has_trained and "schedule" in changed:
        warn(f"the job goes from {stored.steps} to {steps} steps, and follows the new schedule")
        changed.remove("schedule")
        old = {name: value for name, value in old.items() if name != "schedule"}
        old |= {"schedule": own["schedule"]} if "schedule" in own else {}
    if not changed:
        return old | {"program": own["program"]}, suffix
    if not is_same_program:
        if stored.has_trained and not may_change:
            warn(f"this is another experiment than the job's: {describe(changed, own, old)}")
        return own, f"; changed {', '.join(changed)} in program {own['program']}"
    if may_change:
        return own, suffix
    warn(
        f"the same script and command line give {describe(changed, own, old)}. They continue that "
        "job, with its weights and its output_dir: add --fresh to start another"
    )
    return old, suffix


def check_experiment(script: "Script", run: Launch) -> None:
    """Rechecks in a worker, whose node may have started before the job, or without its folder."""
    old = run.stored.facts if run.stored else {}
    if "program" in old and old["program"] != program_of(run):
        own = facts_of(script)
        if changed := [name for name in differing(own, old) if name != "output_dir"]:
            raise ValueError(f"this is another experiment: {describe(changed, own, old)}")


def facts_of(script: "Script") -> dict[str, str]:
    facts = schedule_of(members(script.state.scheduler)) if script.facts is None else script.facts
    facts = facts | settings_of(getattr(script.model, "_orig_mod", script.model))
    facts["initial_weights"] = sketch(script.initial_weights())
    return {name: str(value) for name, value in facts.items()}


def differing(own: dict[str, str], old: dict[str, str]) -> list[str]:
    weights = (float(facts.get("initial_weights", math.nan)) for facts in (own, old))
    # 0.2.0 stored `max_steps`, which only extends a job.
    same = {"program", "max_steps"}
    # The job decides on its kernels, its tiles and its reader (the version of the rules for data).
    same |= {choices.FACT, TILED_LOSS, "reader", "token_rows"}
    same |= {"initial_weights"} if math.isclose(*weights, abs_tol=TOLERANCE) else set()
    return sorted(name for name in (own | old).keys() - same if own.get(name) != old.get(name))


def describe(names: list[str], own: dict[str, str], old: dict[str, str]) -> str:
    pairs = ((name, own.get(name, "unset"), old.get(name, "unset")) for name in names)
    return ", ".join(f"{name}={mine} (the job has {theirs})" for name, mine, theirs in pairs)


def program_of(run: Launch) -> str:
    """A digest of the script, its own modules, its arguments and their configuration files."""
    read = (path for path, was_read in run.configurations.items() if was_read)
    parts = [run.source, run["job.script_args"]]
    for path in map(Path, (*run.local_files(), *read)):
        with suppress(OSError):
            if path.stat().st_size <= MAX_CONFIGURATION:
                parts.append(path.read_bytes())
    return digest(parts)[:12]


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
    """The dropout and LoRA settings, which sweeps often vary and the weights do not show."""
    config = getattr(model, "peft_config", None)
    adapters = list(config.values()) if isinstance(config, dict) else [config]
    facts = {"dropout": dropout_rates(model)}
    for name in ("lora_alpha", "use_rslora"):
        facts[name] = [value for one in adapters if (value := getattr(one, name, None))]
    return {name: values for name, values in facts.items() if values}


def schedule_of(schedulers: Iterable[object]) -> dict[str, object]:
    """A `LambdaLR`'s state dict leaves out its functions, so they are sampled."""
    values = []
    for scheduler in schedulers:
        for function in getattr(scheduler, "lr_lambdas", ()):
            for power in range(12):
                # The function may be undefined after the last step.
                with suppress(Exception):
                    values.append(f"{function(3**power):.6g}")
    return {"schedule": digest(values)[:8]} if values else {}
