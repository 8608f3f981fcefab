"""Checks that TRL's version, private methods and arguments let the ranks share a rollout."""

import ast
import inspect
import sys
from collections.abc import Iterator
from typing import Any

from torch import nn
from torch.utils.data import IterableDataset

from ..._base.source import names_in, package
from ..._job import overridden
from ..allowed import TORCHRUN, overrides
from ..trl_logs import PENDING
from .data import num_iterations, steps_per_generation

TESTED = ("1.20", "1.21")

GENERATE = "_generate_single_turn"
SCORE = "_get_per_token_logps_and_entropies"
REWARD = "_calculate_rewards"
# TRL's private methods that elastic relies on, and their first parameters.
HOOKS = {
    "_prepare_inputs": ["generation_batch"],
    GENERATE: ["prompt_ids", "images"],
    SCORE: ["model", "input_ids", "attention_mask", "logits_to_keep", "batch_size"],
    REWARD: ["inputs", "prompts", "completions", "completion_ids_list"],
}
# The private attributes that the trainer's constructor must set.
ATTRIBUTES = ["_buffered_inputs", "_step", "_metrics", "_total_train_tokens", "_logs"]
REWARD_MEMBERS = [SCORE, REWARD, *PENDING]

# Unsupported arguments of the trainer or its configuration, each with the reason.
REFUSED = {
    "use_vllm": "only transformers' `generate` is known to repeat its samples",
    "use_transformers_continuous_batching": "its batches depend on timing",
    "use_adaptive_entropy": "it carries state from one micro-batch to the next",
    "tools": "tool calls cannot be repeated after a failure",
    "environment_factory": "environments are not part of the training state",
    "rollout_func": "every rank would generate the whole batch",
}
WHOLE_MODEL = f"each rank generates with the whole model, so {TORCHRUN}"
IMAGES = "images in the prompts: run the script with `elastic torchrun`"

# Arguments that change the result. `Setup.facts` records these, and TRL's float arguments too.
EXPERIMENT = """
    num_generations num_iterations steps_per_generation max_completion_length scale_rewards top_k
    importance_sampling_level reward_weights multi_objective_aggregation mask_truncated_completions
    shuffle_dataset use_bias_correction_kl generation_kwargs chat_template_kwargs beta temperature
    normalize_advantages reward_clip_range disable_dropout cast_lm_head_to_fp32
    teacher_model_name_or_path teacher_model_revision
""".split()


def trl_version() -> str:
    return str(sys.modules["trl"].__version__)


def unsupported(what: str) -> RuntimeError:
    return RuntimeError(
        f"elastic.hf cannot divide the rollouts of this trainer under TRL {trl_version()}: {what}. "
        f"Use TRL {' or '.join(TESTED)} and its own methods, or `elastic torchrun`"
    )


def signature_of(kind: type, name: str) -> inspect.Signature:
    """The signature of TRL's own method, since an override may take `*args`."""
    trl_class = next(base for base in kind.__mro__ if package(base) == "trl")
    return inspect.signature(getattr(trl_class, name, None) or getattr(kind, name))


def check_options(name: str, rollout_batches: object, sharding: dict[str, Any]) -> None:
    if type(rollout_batches) is not int or rollout_batches < 1:
        raise ValueError(
            f"elastic.hf({name}) needs rollout_batches, a positive integer, not "
            f"{rollout_batches!r}. So many ranks generate side by side: set it to the fewest that "
            "the job usually has"
        )
    for option, value in sharding.items():
        if value:
            raise ValueError(f"{option} is for a sharded model, but {WHOLE_MODEL}")


def check_hooks(kind: type) -> None:
    classes = [base for base in kind.__mro__ if package(base) == "trl"]
    known = {name for base in classes for name in vars(base)}
    for base in classes:
        known |= names_in(inspect.unwrap(inspect.getattr_static(base, "__init__")).__code__)
    needed = ["_prepare_inputs", GENERATE, *ATTRIBUTES]
    for name in needed + REWARD_MEMBERS if "reward_funcs" in known else needed:
        if name not in known:
            raise unsupported(f"it has no {name}")
        if name in HOOKS:
            _, *parameters = signature_of(kind, name).parameters
            if parameters[: len(HOOKS[name])] != HOOKS[name]:
                raise unsupported(f"{name} takes ({', '.join(parameters)})")


def check_arguments(given: dict[str, Any]) -> None:
    """Raises for a `REFUSED` argument. Call it before the trainer's constructor starts vLLM."""
    for name, why in REFUSED.items():
        if given.get(name) or getattr(given.get("args"), name, None):
            raise ValueError(f"elastic.hf cannot honor {name}: {why}, so {TORCHRUN}")


def refusals(trainer: Any, rollout_batches: int, wants_shards: bool) -> Iterator[str]:
    args = trainer.args
    # A subclass may have set refused arguments in its constructor.
    factories = vars(trainer).get("environment_factories")
    check_arguments(vars(trainer) | {"environment_factory": factories})
    if wants_shards:
        yield f"fsdp or deepspeed: {WHOLE_MODEL}"
    for name, _ in overrides(trainer, "_prepare_inputs"):
        yield f"{name}: it runs only once a rollout, so override _generate_and_score_completions"
    for name in ("local_batch_size", "global_batch_size"):
        size = args.per_device_train_batch_size
        size *= args.gradient_accumulation_steps if name.startswith("global") else 1
        if overridden(name, size) != size:
            yield f"--training.{name}: TRL derives its batches from its arguments, so change those"
    period = steps_per_generation(args) * num_iterations(args)
    if period % args.gradient_accumulation_steps:
        yield (
            f"steps_per_generation * num_iterations = {period}: a generation batch must last whole "
            f"steps, so make it a multiple of gradient_accumulation_steps="
            f"{args.gradient_accumulation_steps}"
        )
    rows = steps_per_generation(args) * args.per_device_train_batch_size
    if rollout_batches > rows:
        yield f"rollout_batches={rollout_batches}: a generation batch has only {rows} completions"
    evaluated = trainer.eval_dataset
    datasets = evaluated.values() if isinstance(evaluated, dict) else [evaluated]
    if any(isinstance(one, IterableDataset) for one in (trainer.train_dataset, *datasets)):
        yield "a streamed dataset of prompts: load it without streaming=True"
    elif any(trainer.train_dataset[0].get(name) for name in ("image", "images")):
        yield IMAGES


def name_reward_models(trainer: Any, job_names: str) -> None:
    """Applies the job's stored names. TRL uses the models' folders, which may vary by process."""
    rewards = zip(getattr(trainer, "reward_funcs", ()), ast.literal_eval(job_names), strict=False)
    for index, (reward, name) in enumerate(rewards):
        if isinstance(reward, nn.Module):
            trainer.reward_func_names[index] = name


def notes(args: Any, rollout_batches: int, ranks: int) -> Iterator[str]:
    """`ranks` is the size of the smallest mesh."""
    if ".".join(trl_version().split(".")[:2]) not in TESTED:
        yield f"rollouts are tested with TRL {' and '.join(TESTED)}, not {trl_version()}"
    if workers := args.dataloader_num_workers:
        yield f"dataloader_num_workers={workers} has no effect: each rank loads the prompts itself"
    if rollout_batches % ranks:
        turns = -(-rollout_batches // ranks)
        idle = 1 - rollout_batches / (turns * ranks)
        yield (
            f"with rollout_batches={rollout_batches}, {ranks} ranks are idle for {idle:.0%} of "
            "each generation. For a new job, set it to the fewest ranks that it usually has"
        )
