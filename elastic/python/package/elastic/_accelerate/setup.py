"""Makes a job of what the script has prepared."""

import sys
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from _elastic import launch

from .._base.tensors import tensors_in
from .._data.sampled import STOCK_ORDER, sampler_of
from .._job import Job, overridden
from .._model.state import OPTIONAL
from .._process import device, manual_seed, warn
from .._state.reports import STATEFUL
from .._training.identity import schedule_of
from .._training.script import Script
from . import checks
from .loaders import Loader, Padded
from .parts import Companion, Schedule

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


def build(driver: "Driver", epochs: int) -> tuple[Script, dict[str, str]]:
    accelerator, data = driver.accelerator, driver.data
    optimizers = [one.optimizer for one in accelerator._optimizers]
    schedulers = schedulers_of(optimizers, [one.scheduler for one in accelerator._schedulers])
    model = trained_model(accelerator._models, optimizers)
    state: dict[str, Any] = {"position": driver.position} | driver.scaler.state()
    state |= {f"scheduler_{at}": Schedule(one) for at, one in enumerate(schedulers)}
    state |= {f"custom_{at}": one for at, one in enumerate(accelerator._custom_objects)}
    companions = companions_of(accelerator, model)
    modes = {module: module.training for module in model.modules()}
    others = dict.fromkeys(module for one in companions for module in one.model.modules())
    norms = [one for one in others if isinstance(one, _NormBase) and one not in modes]
    is_bfloat16 = accelerator.shard and accelerator.mixed_precision == "bf16"
    script, keys = Job(
        model,
        optimizers,
        data,
        driver,
        steps=min(accelerator.steps or sys.maxsize, epochs * data.steps),
        global_batch_size=data.batch_size * data.micro_batches,
        local_batch_size=data.batch_size,
        max_norm=accelerator.max_norm,
        num_workers=data.num_workers,
        seed=manual_seed(),
        shard=accelerator.shard,
        dtype=torch.bfloat16 if is_bfloat16 else None,
        units=units_of(model, accelerator.units),
        state=state,
    ).build(norms)
    for module, mode in modes.items():
        module.training = mode
    for at, companion in enumerate(companions):
        companion.state = script.state
        script.state.parts[f"{OPTIONAL}model_{at}"] = companion
        script.tracker.add_model(f"model_{at}", companion.model)
    tracker = driver.position.tracker = script.tracker
    tracker.add_settings("project", accelerator.project_configuration)
    tracker.exclude(accelerator, accelerator.scaler, *schedulers)
    tracker.exclude(*(inner for one in schedulers for inner in getattr(one, "_schedulers", ())))
    tracker.keeps_numbers = True
    tracker.reports.advice = f"{STATEFUL}, and add accelerator.register_for_checkpointing(that)"
    tracker.reports.body = "after optimizer.step(), under `if accelerator.sync_gradients:`"
    script.facts = schedule_of(schedulers) | {"precision": accelerator.mixed_precision}
    run = launch.current
    if not (run and run.worker):
        data.check()
        if not (run and run.stored):
            checks.check_no_checkpoints(accelerator.project_configuration)
        if type(sampler_of(data.loader)).__name__ not in STOCK_ORDER:
            warn("the order of samples and dropout follow elastic's seeds, and not Accelerate's")
    return script, keys


def companions_of(accelerator: "Accelerator", trained: nn.Module) -> list[Companion]:
    inner = set(trained.modules())
    models = [model for model in dict.fromkeys(accelerator._models) if model not in inner]
    companions = []
    saved = [*trained.parameters(), *trained.buffers()]
    for model in models:
        is_separate = set(model.parameters()).isdisjoint(trained.parameters())
        if accelerator.shard and accelerator.device_placement and is_separate:
            model.to(device())
    if models:
        saved += tensors_in([one.state_dict() for one in accelerator._custom_objects])
    for model in models:
        companions.append(Companion(model, saved))
        saved += companions[-1].tensors().values()
    return companions


def units_of(model: nn.Module, classes: list[str] | None) -> list[nn.Module] | None:
    if classes is None:
        return None
    found = [module for module in model.modules() if type(module).__name__ in classes]
    if missing := set(classes) - {type(module).__name__ for module in found}:
        raise ValueError(f"units: the model has no module of class {min(missing)}")
    return found


def trained_model(models: list[nn.Module], optimizers: list[Any]) -> nn.Module:
    """The prepared models that have trained parameters, as one."""
    checks.check_optimizers(models, optimizers)
    owned = checks.parameters_of(optimizers)
    trained = [model for model in models if not owned.isdisjoint(model.parameters())]
    if not trained:
        raise ValueError("pass the model and its optimizer to accelerator.prepare")
    return trained[0] if len(trained) == 1 else nn.ModuleList(trained)


def schedulers_of(optimizers: list[Any], prepared: list[Any]) -> list[Any]:
    """Also those that the script did not prepare, and that are no part of another."""
    found, known = checks.instances(torch.optim.lr_scheduler.LRScheduler), set(map(id, optimizers))
    inner = {id(part) for one in found for part in getattr(one, "_schedulers", ())}
    inner |= set(map(id, prepared))
    own = [
        one
        for one in found
        if id(one) not in inner
        and id(getattr(of := getattr(one, "optimizer", None), "optimizer", of)) in known
    ]
    return [*prepared, *sorted(own, key=lambda one: type(one).__name__)]
