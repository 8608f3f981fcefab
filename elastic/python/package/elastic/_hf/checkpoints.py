"""The trainer's `checkpoint-N` folders. A job writes them, and may start from one."""

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from torch import Tensor
from transformers import PreTrainedModel

from _elastic import launch, results

from .. import _stored
from .._base.patching import patched
from .._model.units import Weight
from .._process import warn

if TYPE_CHECKING:
    from .setup import Setup

# This file is written last, so a folder without it is incomplete.
STATE = "trainer_state.json"
# Marks a folder that a job wrote, and points to that job's own checkpoints.
POINTER = "elastic.json"
# A copy of the best weights in the job's checkpoint folder, since `output_dir` may be node-local.
BEST = "best-model"
# Seconds. All ranks wait for that upload, and a loop body that is silent for 600 counts as hung.
BEST_PATIENCE = 120
NOT_COPIED = ("optimizer.pt", *results.PRIVATE)


class Origin(NamedTuple):
    """The folder that a job starts from, and its `global_step`."""

    folder: str = ""
    step: int = 0


def list_complete(output_dir: str) -> list[Path]:
    folders = (path.parent for path in Path(output_dir).glob(f"checkpoint-*/{STATE}"))
    numbered = {folder.name.removeprefix("checkpoint-"): folder for folder in folders}
    return [numbered[number] for number in sorted(filter(str.isdecimal, numbered), key=int)]


def find_origin(resume: Any, output_dir: str) -> Origin:
    """A job that exists keeps its origin, and resumes from its own checkpoints."""
    run = launch.current
    stored = run.stored if run else None
    facts = stored.facts if stored else {}
    known = Origin(facts.get("resumed_from", ""), int(facts.get("resumed_step", 0)))
    if run and run.worker:
        return known
    folders = list_complete(output_dir)
    folder = (folders[-1] if folders else None) if resume is True else resume and Path(resume)
    if run and stored:
        if str(folder) == known.folder or (stored.has_trained and (resume is True or not folder)):
            return known
        if folder and was_written_by_job(folder, output_dir):
            # A node that joins later repeats a command line that has become outdated.
            if folder.name not in [last.name for last in folders[-1:]]:
                warn(
                    f"the job resumes from its last checkpoint: to go back to {folder}, add --fresh"
                )
            return known
        if stored.has_trained:
            raise ValueError(
                f"resume_from_checkpoint={str(folder)!r} is not a checkpoint of the job in "
                f"{run['job.dump_folder']}: pass True to continue that job, or add --fresh to "
                "start a new one from this folder"
            )
    return read_origin(folder) if folder else Origin()


def was_written_by_job(folder: Path, output_dir: str) -> bool:
    """Whether a job wrote `folder` in `output_dir`. `save_total_limit` may have deleted it."""
    if folder.resolve().parent != Path(output_dir).resolve():
        return False
    if folder.exists() or not (folders := list_complete(output_dir)):
        return (folder / POINTER).exists()
    own, last = (one.name.removeprefix("checkpoint-") for one in (folder, folders[-1]))
    return own.isdecimal() and int(own) < int(last)


def read_origin(folder: Path) -> Origin:
    if inner := list_complete(str(folder)):
        raise ValueError(
            f"resume_from_checkpoint: {folder} holds checkpoints. Name one: {inner[-1]}"
        )
    try:
        step = json.loads((folder / STATE).read_text(encoding="utf-8"))["global_step"]
        if type(step) is not int or step < 0:
            raise ValueError(f"{step!r} is not a number of steps")
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ValueError(
            f"resume_from_checkpoint: cannot read the global_step of {folder / STATE} "
            f"({type(error).__name__}: {error}). Name a complete checkpoint-N folder"
        ) from None
    for name in ("optimizer.pt", "scheduler.pt"):
        if not (folder / name).is_file():
            raise ValueError(
                f"resume_from_checkpoint: {folder} has no {name}, as after save_only_model, FSDP "
                "or DeepSpeed. To start from its weights alone, load them with from_pretrained"
            )
    return Origin(str(folder), step)


def is_saved(model: Any, weight: Weight) -> bool:
    """PEFT saves adapters, and may save embeddings and biases, but no frozen layer's matrices."""
    adapters = getattr(model, "peft_config", None)
    # Unit 0 has the weights outside the layers, such as the embeddings.
    is_frozen_layer_matrix = not weight.is_trained and weight.unit != 0 and len(weight.shape) >= 2
    if not (isinstance(adapters, dict) and is_frozen_layer_matrix):
        return True
    return any(name in weight.name.split(".") for name in adapters)


def write(trainer: Any, save: Callable[[], None], step: int) -> None:
    """Runs the trainer's `save`. Unlike `global_step`, `step` counts from the job's origin."""
    state, save_to_json = trainer.state, trainer.state.save_to_json
    folder = Path(trainer._get_output_dir(trial=None), f"checkpoint-{state.global_step}")
    folder.mkdir(parents=True, exist_ok=True)
    (folder / STATE).unlink(missing_ok=True)
    if launch.current:
        (folder / POINTER).write_text(json.dumps({"checkpoints": job_folder(), "step": step}))

    def atomically(path: str) -> None:
        save_to_json(f"{path}.partial")
        os.replace(f"{path}.partial", path)

    with patched(state, save_to_json=atomically):
        save()
    run, best = launch.current, state.best_model_checkpoint
    if run and trainer.args.load_best_model_at_end and best and Path(best).name == folder.name:
        try:
            keep_best(run, folder)
        except OSError as error:
            warn(f"cannot copy {folder} to {job_folder()}, so only this node may have it: {error}")


def keep_best(run: launch.Launch, folder: Path) -> None:
    """Replaces the copy of the best weights in the job's checkpoint folder."""
    if (local := run.checkpoint_folder()) is None:
        found = (it for it in folder.rglob("*") if it.is_file() and it.name not in NOT_COPIED)
        paths = {it.relative_to(folder): it for it in found}
        return results.upload(run, paths, f"{BEST}/{folder.name}", folder.parent, BEST_PATIENCE)
    copy_weights(folder, local / BEST / folder.name)
    for other in set((local / BEST).iterdir()) - {local / BEST / folder.name}:
        shutil.rmtree(other, ignore_errors=True)


def fetch_best(run: launch.Launch, folder: Path) -> None:
    """Restores `folder` from that copy, if there is one."""
    if (local := run.checkpoint_folder()) is None:
        partial = folder.with_name(f".{folder.name}.download")
        shutil.rmtree(partial, ignore_errors=True)
        source = f"{job_folder().rstrip('/')}/{BEST}/{folder.name}"
        results.transfer(run, source, folder.parent, partial.name)
        if (partial / STATE).is_file():
            copy_weights(partial, folder)
        shutil.rmtree(partial)
    elif (local / BEST / folder.name).is_dir():
        copy_weights(local / BEST / folder.name, folder)


def copy_weights(source: Path, target: Path) -> None:
    """Copies a checkpoint without its optimizer state, with hard links where possible."""
    partial = target.with_name(f".{target.name}.partial")
    shutil.rmtree(partial, ignore_errors=True)
    ignore = shutil.ignore_patterns(*NOT_COPIED)
    shutil.copytree(source, partial, ignore=ignore, copy_function=results.link_or_copy)
    shutil.rmtree(target, ignore_errors=True)
    partial.rename(target)


def untied(state_dict: dict[str, Any]) -> dict[str, Any]:
    """Clones tied tensors: safetensors refuses them, and only `save_pretrained` handles that."""
    seen, result = set(), dict(state_dict)
    for name, value in state_dict.items():
        if isinstance(value, Tensor):
            storage = value.untyped_storage().data_ptr()
            result[name] = value.clone() if storage in seen else value
            seen.add(storage)
    return result


def load_weights(trainer: Any, folder: str, stock: Callable[[], None]) -> None:
    """The stock loader skips weights that `save_pretrained` has renamed, such as fused experts."""
    model, report = trainer.model, trainer._issue_warnings_after_load
    is_pretrained = isinstance(model, PreTrainedModel)

    def complete_load(result: Any) -> None:
        if result.missing_keys and result.unexpected_keys and is_pretrained:
            saved, info = type(model).from_pretrained(folder, output_loading_info=True)
            if info["missing_keys"]:
                raise ValueError(f"{folder} has no weights for {min(info['missing_keys'])}")
            model.load_state_dict(saved.state_dict())
        else:
            report(result)

    with patched(trainer, _issue_warnings_after_load=complete_load):
        stock()


def find_best(setup: "Setup") -> None:
    """Provides the best weights or raises. Without them, `Trainer` would keep the last ones."""
    state = setup.trainer.state
    best, step = state.best_model_checkpoint, state.best_global_step
    if not setup.args.load_best_model_at_end or step is None:
        return
    if best is None and setup.is_legacy and step != state.global_step:
        _stored.load_first_best(setup, Path(job_folder(), f"step-{step}"))
    elif best is not None and not Path(best, STATE).is_file():
        if launch.current:
            fetch_best(launch.current, Path(best))
        if not Path(best, STATE).is_file():
            raise FileNotFoundError(
                f"load_best_model_at_end: {best} is neither on this node nor in {BEST} in the "
                "checkpoint folder. Copy it to this node, and run the command again"
            )


def job_folder() -> str:
    run = launch.current
    assert run
    return str(run.checkpoint_folder() or run["checkpoint.folder"])
