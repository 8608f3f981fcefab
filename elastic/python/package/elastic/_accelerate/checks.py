"""Finds code that would give another result than under Accelerate."""

import ast
import gc
from pathlib import Path
from types import FrameType
from typing import Any

import torch

from .._base.source import LOOPS, enclosing, variables


def settings_of(optimizer: Any) -> list[dict[str, Any]]:
    return [
        {name: float(value) if torch.is_tensor(value) else value for name, value in group.items()}
        | {"params": None}
        for group in optimizer.param_groups
    ]


def instances(kind: type) -> list[Any]:
    """`isinstance` would wake up lazy objects."""
    return [one for one in gc.get_objects() if issubclass(type(one), kind)]


def parameters_of(optimizers: list[Any]) -> set[torch.Tensor]:
    return {p for one in optimizers for group in one.param_groups for p in group["params"]}


def check_optimizers(models: list[torch.nn.Module], prepared: list[Any]) -> None:
    others = {p for model in models for p in model.parameters()} - parameters_of(prepared)
    for optimizer in instances(torch.optim.Optimizer) if others else ():
        if any(p.requires_grad for p in others & parameters_of([optimizer])):
            raise ValueError(
                f"a {type(optimizer).__name__} trains a prepared model, and would step on each "
                "rank's own gradient: pass it to accelerator.prepare too"
            )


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


def loader_loop(frame: FrameType) -> ast.AST:
    """The innermost loop around the frame's line, which takes a batch."""
    loops = [one for one in enclosing(frame.f_code, frame.f_lineno) if isinstance(one, LOOPS)]
    return loops[-1] if loops else ast.Pass()


def used_index(loop: ast.AST) -> str | None:
    """The variable that `enumerate` gives the loop, if it uses that."""
    if isinstance(loop, ast.For) and isinstance(loop.target, ast.Tuple):
        index = ast.unparse(loop.target.elts[0])
        is_used = any(index in variables(statement) for statement in loop.body)
        return index if is_used and "enumerate(" in ast.unparse(loop.iter) else None
    return None
