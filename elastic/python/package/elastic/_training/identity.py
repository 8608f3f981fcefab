"""The keys by which a restart or a joining node is recognized as the same job.

`job.script_fingerprint` has the data and the hyperparameters, which must be equal.
`job.script_facts` has the facts: other values that tell experiments apart, such as dropout and the
arguments. They may differ for the same program if the script computes them anew at each start. They
also have the job's seed and kernel choices. The first releases stored no facts, and their jobs get
none.
"""

import math
import os
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from _elastic import console
from _elastic.launch import Launch, Stored

from .. import _process
from .._base.tensors import digest
from .._kernels import choices
from .._model.optimizers import members
from .._process import warn
from . import arguments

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
# Its value in place of "true", if trained token rows are spliced into the outputs.
WITH_ROWS = "rows"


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
    facts["loaded"] = " ".join([str(int(time.time())), *loaded_files(run)])
    if script.device.type == "cuda":
        facts["gpu"] = torch.cuda.get_device_name(script.device)
    if stored and stored.facts:
        facts, suffix = reconcile(facts, run, stored, steps)
        keys["job.script_fingerprint"] += suffix
    if run.reader:
        facts["reader"] = str(run.reader)
    if run.token_rows:
        facts["token_rows"] = run.token_rows
    facts.pop(TILED_LOSS, None)
    if run.tiles_loss:
        facts[TILED_LOSS] = WITH_ROWS if run.splices_rows else "true"
    facts.pop(choices.FACT, None)
    if kernels := choices.of_job(script.device.type == "cuda"):
        facts[choices.FACT] = " ".join(kernels)
    # The package's own script gets its arguments from settings, which have their own rules.
    if not run.is_finetune:
        facts[arguments.FACT] = arguments.record(run, steps)
    facts.pop("seed", None)
    if _process.adopted_seed is not None:
        facts["seed"] = str(_process.adopted_seed)
    return keys | {"job.script_facts": "facts" + Stored.format(facts)}


def reconcile(
    own: dict[str, str], run: Launch, stored: Stored, steps: int
) -> tuple[dict[str, str], str]:
    """The facts that an existing job continues with, and the suffix of its fingerprint.

    Another experiment gets a new suffix, so the job needs `--job.reconfigure`.
    """
    old, suffix = stored.facts, "".join(stored.fingerprint.partition("; ")[1:])
    may_change = run["job.reconfigure"] or stored.is_rollback
    changed, other_arguments = differing(own, old), arguments.changed(run, steps)
    is_same_program = is_program(run, old)
    if stored.steps != steps and stored.has_trained and "schedule" in changed:
        warn(f"the job goes from {stored.steps} to {steps} steps, and follows the new schedule")
        changed.remove("schedule")
        old = {name: value for name, value in old.items() if name != "schedule"}
        old |= {"schedule": own["schedule"]} if "schedule" in own else {}
    if not changed and not other_arguments:
        latest = {"program", *({"gpu"} & own.keys() & old.keys())}
        return old | {name: own[name] for name in latest}, suffix
    if is_same_program and not other_arguments:
        if may_change:
            return own, suffix
        if not fixed(changed, own, old, run):
            warn(
                f"the same script and command line give {describe(changed, own, old)}. They "
                "continue that job, with its weights and its output_dir: add --fresh to start "
                "another"
            )
            return old, suffix
    if stored.has_trained and not may_change:
        why = describe(changed, own, old, other_arguments)
        warn(f"this is another experiment than the job's: {why}")
    changed += [arguments.FACT] if other_arguments else []
    new = f"; changed {', '.join(changed)} in program {own['program']}"
    return own, f"{new} again" if new == suffix else new


def fixed(changed: list[str], own: dict[str, str], old: dict[str, str], run: Launch) -> set[str]:
    """Those of the changed facts that the script gives at every start. It runs again to tell."""
    # The name of the folder may have the date, and each type of GPU draws other random weights.
    names = set(changed) - {"output_dir"} if own.get("gpu") == old.get("gpu") else set()
    names -= {"initial_weights"} if loads_own_output(run, old) else set()
    if names and run.repeat:
        run.repeat(own)
    return names - set(differing(own, run.first_facts or own))


def loaded_files(run: Launch) -> dict[str, str]:
    return {digest(os.path.relpath(path, run.home))[:6]: path for path in sorted(run.loaded)}


def loads_own_output(run: Launch, facts: dict[str, str]) -> bool:
    """Whether the script loads a file that is newer than the job, and that it did not load then."""
    began, *known = facts.get("loaded", "0").split()
    others = (Path(path) for key, path in loaded_files(run).items() if key not in known)
    return any(path.exists() and path.stat().st_mtime >= int(began) for path in others)


def check_experiment(script: "Script", run: Launch) -> None:
    """Rechecks in a worker, whose node may have started before the job, or without its folder."""
    old, own, changed = run.stored.facts if run.stored else {}, {}, []
    if "program" in old and not is_program(run, old):
        own = facts_of(script)
        changed = [name for name in differing(own, old) if name != "output_dir"]
    if why := describe(changed, own, old, arguments.changed(run, run["training.steps"])):
        raise ValueError(f"this is another experiment: {why}")


def facts_of(script: "Script") -> dict[str, str]:
    facts = schedule_of(members(script.state.scheduler)) if script.facts is None else script.facts
    facts = facts | settings_of(getattr(script.model, "_orig_mod", script.model))
    facts["initial_weights"] = sketch(script.initial_weights())
    return {name: str(value) for name, value in facts.items()}


def differing(own: dict[str, str], old: dict[str, str]) -> list[str]:
    weights = (float(facts.get("initial_weights", math.nan)) for facts in (own, old))
    # 0.2.0 stored `max_steps`, which only extends a job.
    same = {"program", "max_steps", "gpu", "loaded", arguments.FACT}
    # The job decides on its seed, kernels, tiles and reader (the version of the rules for data).
    same |= {"seed", choices.FACT, TILED_LOSS, "reader", "token_rows"}
    same |= {"initial_weights"} if math.isclose(*weights, abs_tol=TOLERANCE) else set()
    return sorted(name for name in (own | old).keys() - same if own.get(name) != old.get(name))


def describe(
    names: list[str], own: dict[str, str], old: dict[str, str], other_arguments: Sequence[str] = ()
) -> str:
    pairs = ((name, own.get(name, "unset"), old.get(name, "unset")) for name in names)
    parts = [f"{name}={mine} (the job has {theirs})" for name, mine, theirs in pairs]
    parts += [f"other arguments ({', '.join(other_arguments)})"] if other_arguments else []
    return ", ".join(parts)


def is_program(run: Launch, facts: dict[str, str]) -> bool:
    """Jobs up to 0.6.0 have the digest of their arguments with the secrets."""
    return facts.get("program") in (program_of(run), program_with(run, run["job.script_args"]))


def program_of(run: Launch) -> str:
    return program_with(run, console.mask(run["job.script_args"]))


def program_with(run: Launch, line: str) -> str:
    """A digest of the script, its own modules, its arguments and their configuration files."""
    read = (path for path, was_read in run.configurations.items() if was_read)
    parts = [run.source, line]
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
