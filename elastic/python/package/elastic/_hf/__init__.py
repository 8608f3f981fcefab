"""The entry point `elastic.hf`. Importing this module must not import transformers."""

import functools
from collections.abc import Callable, Iterable
from typing import Any, TypeVar, cast

import torch
from torch import nn

# The limit of `parallelism.fsdp_max_micro_batches`.
MAX_ROUND = 1 << 20

Trainer = TypeVar("Trainer")
Function = TypeVar("Function", bound=Callable[..., Any])


def shard_is_none_if_omitted(function: Function) -> Function:
    """Passes `None` for an omitted `shard`, whose default in the public signature stays `True`."""

    @functools.wraps(function)
    def call(*args: Any, shard: bool | None = None, **kwargs: Any) -> Any:
        return function(*args, shard=shard, **kwargs)

    return cast(Function, call)


@shard_is_none_if_omitted
def hf(
    trainer: type[Trainer],
    *,
    devices: int = 1,
    shard: bool = True,
    dtype: torch.dtype | None = None,
    units: Iterable[nn.Module] | None = None,
    fsdp_max_micro_batches: int | None = None,
    rollout_batches: int | None = None,
    save_frozen_weights: bool | None = None,
) -> type[Trainer]:
    """Makes a subclass of a transformers `Trainer` whose `train()` survives failures and resizes.

    Args:
        trainer: The class `Trainer` or `Seq2SeqTrainer`, a supported trainer of TRL such as
            `SFTTrainer`, `DPOTrainer` or `GRPOTrainer`, or a subclass of one of them.
        devices: The number of GPUs that the arguments were written for. The script sees it as
            `world_size`. On any number of nodes, the global batch is `devices` times
            `per_device_train_batch_size` times `gradient_accumulation_steps`.
        shard: Whether to divide the weights, gradients and optimizer state among the ranks. A
            model that cannot be sharded is replicated instead. To get an error in that case, pass
            `shard=True` yourself. Passing `dtype` or `units` has that effect too.
        dtype: The dtype in which a sharded model computes. The default is bfloat16 with
            `bf16=True`, and otherwise the parameters' own dtype.
        units: The modules of a sharded model whose weights are gathered together, as in `fit`.
        fsdp_max_micro_batches: If the model is sharded, the most micro-batches that share each
            all-gather. The flag `--parallelism.fsdp_max_micro_batches` overrides it.
        rollout_batches: For a trainer that generates, such as `GRPOTrainer`: the number of parts
            into which each generation batch is cut. One rank generates each part, so set it to the
            fewest ranks that the job usually has. It affects which completions are sampled.
        save_frozen_weights: With `False`, checkpoints hold only checksums of the frozen weights,
            which the script must then load unchanged at every start. The default saves them.

    Returns:
        A class whose constructor takes the same arguments as that of `trainer`.

    Example:
        ```python
        ElasticTrainer = elastic.hf(transformers.Trainer, devices=8)
        trainer = ElasticTrainer(model=model, args=args, train_dataset=data)
        trainer.train()
        ```
    """
    from .allowed import FOR_ONE_DEVICE, WITH_ROLLOUTS, check_class, trl_trainer
    from .rollouts.support import check_hooks, check_options

    check_class(trainer)
    if not isinstance(devices, int) or devices < 1:
        raise ValueError(f"devices must be a positive integer, not {devices!r}")
    limit = fsdp_max_micro_batches
    if limit is not None and not (type(limit) is int and 1 <= limit <= MAX_ROUND):
        raise ValueError(
            f"fsdp_max_micro_batches must be an integer from 1 to {MAX_ROUND}, not {limit!r}"
        )
    name = trl_trainer(trainer)
    if devices > 1 and name in FOR_ONE_DEVICE:
        raise ValueError(
            f"devices={devices}: {name} needs devices=1, and still trains on all ranks. For the "
            f"same batch size, multiply gradient_accumulation_steps (and any steps_per_generation) "
            f"by {devices}"
        )
    if name in WITH_ROLLOUTS:
        sharding = {"shard": shard, "dtype": dtype, "units": units, "fsdp_max_micro_batches": limit}
        # These trainers require `rollout_batches`, and refuse sharding, also `shard=True`.
        check_options(name, rollout_batches, sharding)
        check_hooks(trainer)
        shard = False
    elif rollout_batches is not None:
        raise ValueError(f"{trainer.__name__} generates no samples: remove rollout_batches")
    from .setup import Options
    from .trainer import subclass

    unit_list = None if units is None else [*units]
    options = Options(devices, shard, dtype, unit_list, limit, rollout_batches, save_frozen_weights)
    return subclass(trainer, options)
