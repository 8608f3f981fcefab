"""Checks what the script has prepared, and makes a `Job` of it. `Driver.build` is the caller."""

import gc
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from _elastic import launch

from .._base.tensors import tensors_in
from .._data.sampled import STOCK_ORDER, sampler_of
from .._job import Job, overridden
from .._model.state import OPTIONAL
from .._process import device, warn
from .._state.reports import STATEFUL
from .._training.identity import schedule_of
from .._training.script import Script
from .loaders import Loader, Padded
from .parts import OtherModel, Schedule, parameters_of

if TYPE_CHECKING:
    from .accelerator import Accelerator
    from .driver import Driver


def training_data(accelerator: "Accelerator", loader: Loader) -> Padded:
    devices = accelerator.processes.devices
    size = getattr(loader.whole.batch_sampler, "batch_size", None) or 1
    micro_batches = accelerator.gradient_accumulation_steps * devices
    sizes = {"local_batch_size": size, "global_batch_size": size * micro_batches}
    for name, value in sizes.items():
        if overridden(name, value) != value:
            raise ValueError(f"training.{name}: the script's loader and devices= set it to {value}")
    if not len(loader):
        raise ValueError(
            f"the {len(loader.whole.dataset)} training samples give no batch for each device"
        )
    data = Padded(loader.whole, size, micro_batches, len(loader) * devices)
    data.devices = devices
    return data


def build(driver: "Driver") -> tuple[Script, dict[str, str]]:
    accelerator = driver.accelerator
    data = driver.data
    optimizers = [one.optimizer for one in accelerator._optimizers]
    schedulers = schedulers_of(optimizers, [one.scheduler for one in accelerator._schedulers])
    model = trained_model(accelerator._models, optimizers)
    state: dict[str, Any] = {"position": driver.position} | driver.scaler.state()
    state |= {f"scheduler_{at}": Schedule(one) for at, one in enumerate(schedulers)}
    state |= {f"custom_{at}": one for at, one in enumerate(accelerator._custom_objects)}
    other_models = other_models_of(accelerator, model)
    modes = {module: module.training for module in model.modules()}
    others = dict.fromkeys(module for one in other_models for module in one.model.modules())
    norms = [one for one in others if isinstance(one, _NormBase) and one not in modes]
    is_bfloat16 = accelerator.shard and accelerator.mixed_precision == "bf16"
    script, keys = Job(
        model,
        optimizers,
        data,
        driver,
        steps=min(accelerator.steps or sys.maxsize, driver.num_epochs * data.steps),
        global_batch_size=data.batch_size * data.micro_batches,
        local_batch_size=data.batch_size,
        max_norm=accelerator.max_norm,
        num_workers=data.num_workers,
        shard=accelerator.shard,
        dtype=torch.bfloat16 if is_bfloat16 else None,
        units=units_of(model, accelerator.units),
        save_frozen_weights=accelerator.save_frozen_weights,
        state=state,
    ).build(norms)
    for module, mode in modes.items():
        module.training = mode
    for at, other in enumerate(other_models):
        other.state = script.state
        script.state.parts[f"{OPTIONAL}model_{at}"] = other
        script.tracker.add_model(f"model_{at}", other.model)
    tracker = script.tracker
    driver.position.tracker = tracker
    tracker.add_settings("project", accelerator.project_configuration)
    tracker.exclude(accelerator, accelerator.scaler, *schedulers)
    tracker.exclude(*(inner for one in schedulers for inner in getattr(one, "_schedulers", ())))
    tracker.keeps_numbers = True
    tracker.reports.advice = f"{STATEFUL}, and add accelerator.register_for_checkpointing(that)"
    tracker.reports.where_to_change = (
        "after optimizer.step(), under `if accelerator.sync_gradients:`"
    )
    script.facts = schedule_of(schedulers) | {"precision": accelerator.mixed_precision}
    run = launch.current
    if not (run and run.worker):
        data.check()
        if not (run and run.stored):
            check_no_checkpoints(accelerator.project_configuration)
        if type(sampler_of(data.loader)).__name__ not in STOCK_ORDER:
            warn(
                "the order of samples and dropout follow elastic's seeds, and not Accelerate's. "
                "For its order, set use_seedable_sampler=True"
            )
    return script, keys


def other_models_of(accelerator: "Accelerator", trained: nn.Module) -> list[OtherModel]:
    inner = set(trained.modules())
    models = [model for model in dict.fromkeys(accelerator._models) if model not in inner]
    other_models = []
    saved = [*trained.parameters(), *trained.buffers()]
    for model in models:
        is_separate = set(model.parameters()).isdisjoint(trained.parameters())
        if accelerator.shard and accelerator.device_placement and is_separate:
            model.to(device())
    if models:
        saved += tensors_in([one.state_dict() for one in accelerator._custom_objects])
    for model in models:
        other_models.append(OtherModel(model, saved))
        saved += other_models[-1].tensors().values()
    return other_models


def units_of(model: nn.Module, classes: list[str] | None) -> list[nn.Module] | None:
    if classes is None:
        return None
    found = [module for module in model.modules() if type(module).__name__ in classes]
    if missing := set(classes) - {type(module).__name__ for module in found}:
        raise ValueError(f"units: the model has no module of class {min(missing)}")
    return found


def trained_model(models: list[nn.Module], optimizers: list[Any]) -> nn.Module:
    """The prepared models that have trained parameters, as one module."""
    owned = parameters_of(optimizers)
    others = {p for model in models for p in model.parameters()} - owned
    for optimizer in instances(torch.optim.Optimizer) if others else ():
        if any(p.requires_grad for p in others & parameters_of([optimizer])):
            raise ValueError(
                f"a {type(optimizer).__name__} trains a prepared model, and would step on each "
                "rank's own gradient: pass it to accelerator.prepare too"
            )
    trained = [model for model in models if not owned.isdisjoint(model.parameters())]
    if not trained:
        raise ValueError("pass the model and its optimizer to accelerator.prepare")
    return trained[0] if len(trained) == 1 else nn.ModuleList(trained)


def schedulers_of(optimizers: list[Any], prepared: list[Any]) -> list[Any]:
    """The prepared schedulers, and the optimizers' others that are not nested in a scheduler."""
    found = instances(torch.optim.lr_scheduler.LRScheduler)
    nested = [part for one in found for part in getattr(one, "_schedulers", ())]
    known = set(map(id, prepared + nested))
    unprepared = []
    for scheduler in found:
        optimizer = getattr(scheduler, "optimizer", None)
        unwrapped = getattr(optimizer, "optimizer", optimizer)
        if id(scheduler) not in known and id(unwrapped) in map(id, optimizers):
            unprepared.append(scheduler)
    return [*prepared, *sorted(unprepared, key=lambda one: type(one).__name__)]


def instances(kind: type) -> list[Any]:
    """All live objects of a class. `isinstance` would make lazy objects load themselves."""
    gc.collect(1)  # Young garbage waits longer than usual during the set-up.
    return [one for one in gc.get_objects() if issubclass(type(one), kind)]


def next_folder(project: Any) -> Path | None:
    """Where `save_state` writes with `automatic_checkpoint_naming`."""
    if not project.automatic_checkpoint_naming:
        return None
    return Path(project.project_dir, "checkpoints", f"checkpoint_{project.iteration}")


def check_no_checkpoints(project: Any) -> None:
    """A job replaces the folders that it has written before a failure, but not those of others."""
    first = next_folder(project)
    for folder in first.parent.glob("checkpoint_*") if first else ():
        number = folder.name.rpartition("_")[2]
        if number.isdigit() and int(number) >= project.iteration:
            raise ValueError(
                f"{folder} is from another run: move it, or choose another project_dir"
            )
