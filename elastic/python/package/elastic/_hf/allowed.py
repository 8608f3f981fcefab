"""The `Trainer` features that `elastic.hf` supports, and errors and warnings for the others."""

import dataclasses
import inspect
from collections.abc import Iterator
from typing import Any

import transformers
from transformers import TrainerCallback, TrainingArguments

from .._base.source import names_in, names_of, names_used, package

# The oldest and newest tested versions of transformers.
OLDEST, NEWEST = (4, 51), (5, 27)
VERSION = tuple(map(int, transformers.__version__.split(".")[:2]))
# Older versions divide a loss by `gradient_accumulation_steps`, also in an epoch's short last step.
COUNTS_MICRO_BATCHES = "current_gradient_accumulation_steps" in names_in(
    transformers.Trainer.training_step.__code__
)

# How the names of functions begin that write files or logs.
OUTPUT_PREFIXES = tuple(
    "open print write dump save log upload push post put_object add_scalar add_histogram to_csv "
    "to_json to_parquet shutil rmtree copytree unlink subprocess".split()
)
# TRL trainers that generate their own samples.
WITH_ROLLOUTS = ("GRPOTrainer", "RLOOTrainer", "GMPOTrainer", "DistillationTrainer")
# Trainers that need `devices=1`: their batches or losses depend on the number of processes.
FOR_ONE_DEVICE = ("KTOTrainer", *WITH_ROLLOUTS)
TRL_TRAINERS = ("SFTTrainer", "DPOTrainer", "RewardTrainer", *FOR_ONE_DEVICE)
TRL_CALLBACKS = ("RichProgressCallback", "LogCompletionsCallback", "WeaveCallback")

ARGUMENTS = """
    output_dir per_device_train_batch_size num_train_epochs max_steps learning_rate
    lr_scheduler_type lr_scheduler_kwargs warmup_steps warmup_ratio optim optim_args weight_decay
    adam_beta1 adam_beta2 adam_epsilon optim_target_modules gradient_accumulation_steps
    average_tokens_across_devices max_grad_norm label_smoothing_factor bf16 tf32 bf16_full_eval
    fp16_full_eval activation_checkpointing activation_checkpointing_kwargs gradient_checkpointing
    gradient_checkpointing_kwargs use_liger_kernel liger_kernel_config use_cache
    torch_empty_cache_steps neftune_noise_alpha logging_dir logging_strategy logging_steps
    logging_first_step logging_nan_inf_filter include_num_input_tokens_seen log_level disable_tqdm
    report_to run_name project trackio_space_id trackio_bucket_id trackio_static_space_id
    eval_strategy eval_steps eval_delay eval_on_start per_device_eval_batch_size
    prediction_loss_only eval_do_concat_batches eval_use_gather_object eval_accumulation_steps
    include_for_metrics batch_eval_metrics save_strategy save_steps save_total_limit save_only_model
    push_to_hub hub_token hub_private_repo hub_model_id hub_strategy hub_always_push hub_revision
    load_best_model_at_end metric_for_best_model greater_is_better full_determinism seed data_seed
    restore_callback_states_from_checkpoint use_cpu dataloader_drop_last dataloader_num_workers
    dataloader_persistent_workers dataloader_pin_memory remove_unused_columns label_names
    train_sampling_strategy length_column_name skip_memory_metrics do_train do_eval do_predict
    resume_from_checkpoint local_rank fsdp_config fp16 overwrite_output_dir save_safetensors
    group_by_length include_inputs_for_metrics
""".split()
# Arguments that only tune machinery that elastic replaces. Setting one gives a warning.
WITHOUT_EFFECT = """
    ddp_find_unused_parameters ddp_bucket_cap_mb ddp_broadcast_buffers ddp_static_graph ddp_backend
    ddp_timeout accelerator_config log_on_each_node log_level_replica save_on_each_node
    enable_jit_checkpoint dataloader_prefetch_factor dataloader_multiprocessing_context
    dataloader_in_order
""".split()
ADVICE = {
    "parallelism_config": "remove it, since elastic.hf shards the model",
    "debug": "remove it, since its hooks keep state on one rank",
    "torch_compile": "compile each block instead, with block.compile()",
    "auto_find_batch_size": "the batch sizes define the result, so set them",
    "ignore_data_skip": "a job always resumes at its next sample",
    "activation_offloading": "use activation_checkpointing",
    "sync_ref_model": "the reference model is not part of the training state",
}
TORCHRUN = "remove it, or run the script with `elastic torchrun`"

# The methods of `Trainer` that elastic replaces, and those that it calls as the stock loop does.
REPLACED = ["_inner_training_loop", "_run_epoch", "_clip_grad_norm"]
METHODS = """
    __init__ _validate_args _build_accelerator_args create_accelerator_and_postprocess train end
    get_train_dataloader get_eval_dataloader get_test_dataloader num_examples _get_dataloader
    _get_train_sampler _get_eval_sampler _set_signature_columns_if_needed _remove_unused_columns
    _get_collator_with_removed_columns create_optimizer_and_scheduler create_optimizer
    create_scheduler get_optimizer_cls_and_kwargs get_decay_parameter_names _get_learning_rate
    _init_training_state _prepare_for_training _finalize_training training_step compute_loss
    compute_loss_context_manager autocast_smart_context_manager _maybe_log_save_evaluate
    get_batch_samples _get_num_items_in_batch _prepare_input _prepare_inputs _wrap_model
    set_initial_training_values get_total_train_batch_size _track_num_input_tokens evaluate
    evaluation_loop predict prediction_step _evaluate _get_output_dir _save_checkpoint
    _determine_best_metric _save_rng_state _save_optimizer_and_scheduler _save_scaler
    _load_from_checkpoint _load_best_model _load_optimizer_and_scheduler _load_callback_state
    _load_rng_state _issue_warnings_after_load save_model _save log store_flos floating_point_ops
    init_hf_repo create_model_card push_to_hub _push_from_checkpoint _finish_current_push
    call_model_init hyperparameter_search add_callback pop_callback remove_callback
    is_local_process_zero is_world_process_zero _move_model_to_device log_metrics metrics_format
    save_metrics save_state get_learning_rates get_num_trainable_parameters get_optimizer_group
    _hp_search_setup _report_to_hp_search _tune_save_checkpoint _load_scaler get_tp_size get_cp_size
    get_sp_size _prepare_context_parallel_inputs
""".split()
# A `training_step` that uses these expects the gradients of earlier micro-batches.
GRADIENT_NAMES = {"grad", "clip_grad_norm_", "clip_grad_value_", "zero_grad", "sync_gradients"}

OPTIMIZER_EVENTS = ["on_pre_optimizer_step", "on_optimizer_step"]
EVENTS = """
    on_init_end on_train_begin on_train_end on_epoch_begin on_epoch_end on_step_begin on_step_end
    on_evaluate on_predict on_save on_log on_prediction_step on_push_begin on_substep_end
""".split()
# Code divides work among processes if it uses a name in `COUNTS`, and one here or in `INDICES`.
DIVIDING = """
    gather gather_for_metrics gather_object reduce all_gather all_reduce split_between_processes
    all_gather_object barrier broadcast broadcast_object_list DistributedSampler
""".split()
INDICES, COUNTS = {"process_index", "local_rank"}, {"world_size", "num_processes"}


def overrides(owner: object, method: str) -> Iterator[tuple[str, Any]]:
    """The script's own definitions of a method, with their names."""
    kinds = [one for one in type(owner).__mro__ if one is not object]
    own = [one for one in kinds if package(one) not in ("transformers", "trl", "elastic")]
    for place in (owner, *own):
        if method in getattr(place, "__dict__", ()):
            name = (place if isinstance(place, type) else type(place)).__name__
            yield f"{name}.{method}", vars(place)[method]


def listeners(trainer: Any, events: list[str]) -> list[str]:
    callbacks = trainer.callback_handler.callbacks
    return [name for one in callbacks for event in events for name, _ in overrides(one, event)]


def has_state_in_trl(callback: object) -> bool:
    kinds = type(callback).__mro__
    return any(package(kind) == "trl" and kind.__name__ not in TRL_CALLBACKS for kind in kinds)


def divides_work(names: set[str]) -> bool:
    """Whether code that uses these names expects other processes to take part."""
    return bool(names & COUNTS and names.intersection([*DIVIDING, *INDICES]))


def trl_trainer(kind: type) -> str | None:
    """The name of the nearest base class that is TRL's."""
    return next((base.__name__ for base in kind.__mro__ if package(base) == "trl"), None)


def check_class(kind: object) -> None:
    if VERSION < OLDEST:
        needed = ".".join(map(str, OLDEST))
        raise RuntimeError(
            f"elastic.hf needs transformers {needed} or later, not {transformers.__version__}: "
            "upgrade it, or use `elastic torchrun`"
        )
    if not (isinstance(kind, type) and issubclass(kind, transformers.Trainer)):
        raise TypeError(f"elastic.hf takes the class Trainer or a subclass, not {kind!r}")
    trl_name = trl_trainer(kind)
    if trl_name and trl_name not in TRL_TRAINERS:
        raise TypeError(
            f"{trl_name} is not supported: of TRL's trainers, only {', '.join(TRL_TRAINERS)} "
            "are. Run the unchanged script with `elastic torchrun`"
        )


def changed(args: Any) -> dict[str, Any]:
    """The arguments that differ from their defaults."""
    found = {}
    for field in dataclasses.fields(args):
        value, default = getattr(args, field.name), field.default
        default = None if default is dataclasses.MISSING else default
        if field.name == "accelerator_config" and value is not None:
            # TRL sets `dispatch_batches` for streams.
            stock = type(value)().to_dict() | {"dispatch_batches": value.dispatch_batches}
            value = {key: item for key, item in value.to_dict().items() if item != stock.get(key)}
        if field.init and value != default and (value or default):
            found[field.name] = getattr(value, "value", value)
    return found


def refusals(trainer: Any, devices: int) -> Iterator[str]:
    """Yields each unsupported argument, override or callback, with advice."""
    args = trainer.args
    check_class(type(trainer))
    if trl_trainer(type(trainer)) == "KTOTrainer" and hasattr(trainer, "_stored_metrics"):
        yield "this old KTOTrainer: it would log only one rank's metrics, so upgrade TRL"
    for name, value in changed(args).items():
        if name in ADVICE:
            yield f"{name}={value!r}: {ADVICE[name]}"
    if devices > 1 and changed(args).get("average_tokens_across_devices") is False:
        yield "average_tokens_across_devices=False: a loss is the global mean, so set it to True"
    if any(word in str(args.optim).lower() for word in ("lomo", "layerwise", "schedule_free")):
        yield f"optim={args.optim.value!r}: it changes weights outside the optimizer step"
    for method in REPLACED:
        for name, _ in overrides(trainer, method):
            yield f"{name}: elastic replaces that method, so {TORCHRUN}"
    for name, function in overrides(trainer, "training_step"):
        if used := GRADIENT_NAMES & names_in(getattr(inspect.unwrap(function), "__code__", None)):
            yield (
                f"{name}: it uses {min(used)}, but gradients accumulate outside the model. Do "
                "that in a callback's on_pre_optimizer_step"
            )
    events = {name for name in vars(TrainerCallback) if name.startswith("on_")}
    for name in listeners(trainer, sorted(events - {*EVENTS, *OPTIMIZER_EVENTS})):
        yield f"{name}: that event is not sent, so {TORCHRUN}"
    for callback in trainer.callback_handler.callbacks:
        for name, function in overrides(callback, "on_substep_end"):
            if "grad" in names_used(function):
                yield (
                    f"{name}: it reads gradients, but they accumulate outside the model. Do that "
                    "in on_pre_optimizer_step"
                )


def notes(trainer: Any, devices: int) -> Iterator[str]:
    if VERSION > NEWEST:
        tested = ".".join(map(str, NEWEST))
        yield f"elastic.hf is tested up to transformers {tested}, not {transformers.__version__}"
    if devices > 1 and not trainer.args.average_tokens_across_devices:
        # It is the default of transformers 4.
        trainer.args.average_tokens_across_devices = True
        yield "average_tokens_across_devices is turned on: a loss is the mean of the global batch"
    stock = changed(trainer.args).keys() & TrainingArguments.__dataclass_fields__.keys()
    if ignored := sorted(stock & set(WITHOUT_EFFECT)):
        yield f"these arguments have no effect on training: {', '.join(ignored)}"
    if unknown := sorted(stock - {*ARGUMENTS, *WITHOUT_EFFECT}):
        yield f"these arguments are not tested, and may have no effect: {', '.join(unknown)}"
    for method, _ in inspect.getmembers(transformers.Trainer, inspect.isfunction):
        for name, _ in overrides(trainer, method) if method not in METHODS else ():
            yield f"{name} is overridden, but elastic's loop may never call it"
    for callback in trainer.callback_handler.callbacks:
        name = type(callback).__name__
        used = names_of(callback)
        writes = any(one.lower().lstrip("_").startswith(OUTPUT_PREFIXES) for one in used)
        # Callbacks that were written for commit 2e5bf5e expect to run on rank 0 alone.
        if writes and used.isdisjoint(["is_world_process_zero", "is_local_process_zero"]):
            yield (
                f"{name} runs on every rank, as under DDP: write files and logs only if "
                "state.is_world_process_zero"
            )
        if devices > 1 and divides_work(used):
            yield f"{name} divides work among processes, so it sees one process, and not {devices}"
