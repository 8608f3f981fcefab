"""Checks a `Trainer`, prepares it with its own methods, and builds the `Job` that trains it.

This runs in the launching process and again in each worker (`run.worker`). "Stock" means plain
transformers. A "legacy" job was created by the first release, and keeps its data order and loss.
The "origin" is the `checkpoint-N` folder that the job started from. "Facts" are settings that are
stored with a job, to compare when it resumes. `for_one(f)` makes `f` see a single process.
"""

import inspect
import json
import math
import os
from collections.abc import Iterator
from dataclasses import fields
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.data import IterableDataset
from transformers import TrainingArguments

from _elastic import launch, native

from .._base.patching import patched
from .._data.sampled import STOCK_ORDER, Sampled, is_indexed, sampler_of
from .._data.streams import Stream
from .._examples import Examples, evenly_spaced, examples_of
from .._job import Job, overridden
from .._model import frozen
from .._model.dry_run import activation_bytes
from .._model.optimizers import members
from .._model.tokenizer import describe_tokenizer
from .._model.work import describe_work
from .._process import derive_seed, device, setting, warn
from .._sharding.sharded import MAX_PARAMETERS_WITH_OPTIMIZER, ROUND_KEY, find_units
from .._training.checks import refuse_torchscript
from .._training.identity import dropout_rates, schedule_of
from .._training.slow_kernels import uses_fla
from . import allowed
from .arguments import Request
from .checkpoints import find_origin
from .owners import Owners
from .progress import Progress
from .rollouts import support
from .rollouts.data import Prompts, is_repeat_sampler
from .rollouts.step import RolloutStep
from .step import TrainingStep

# Arguments that change the result, and that the optimizer's state and the job's keys do not show.
EXPERIMENT = """
    lr_scheduler_type lr_scheduler_kwargs warmup_steps optim label_smoothing_factor
    neftune_noise_alpha train_sampling_strategy bf16 fp16 loss_type max_length truncation_mode
    completion_only_loss assistant_only_loss use_weighting f_divergence_type warmup_ratio
    group_by_length
""".split()
# Below this many tokens, launching a model's kernels takes longer than running them.
SHORT_MICRO_BATCH = 512


class Options(NamedTuple):
    devices: int
    shard: bool | None
    dtype: torch.dtype | None
    units: list[nn.Module] | None
    max_round: int | None
    # Set for a trainer that generates its samples.
    rollout_batches: int | None
    save_frozen_weights: bool | None


class Setup:
    def __init__(self, trainer: Any, options: Options, resume: Any) -> None:
        run, args, devices = launch.current, trainer.args, options.devices
        request, self.processes = Request(args), trainer._processes
        refused = [*allowed.refusals(trainer, devices), *request.refusals(devices)]
        if options.rollout_batches:
            refused += support.refusals(trainer, options.rollout_batches, bool(request.shards()))
        if refused:
            raise ValueError("elastic.hf cannot honor " + "\n  and ".join(refused))
        refuse_torchscript(trainer.model)
        request.apply(trainer.model)
        is_default = options.shard is None and options.dtype is None and options.units is None
        if request.shards() is False and is_default:
            options = options._replace(shard=False)
        self.trainer, self.args, self.options, self.resume = trainer, args, options, resume
        self.stored = run.stored if run else None
        self.is_legacy = bool(self.stored and self.stored.is_legacy)
        if run and run.worker and self.stored:
            # Use the job's `output_dir`: the script may put the current time in its name.
            output_dir = self.stored.facts.get("output_dir", args.output_dir)
            if os.path.normpath(output_dir) != os.path.normpath(args.output_dir):
                args.output_dir = output_dir
            if names := self.stored.facts.get("reward_funcs"):
                support.name_reward_models(trainer, names)
        self.origin = find_origin(resume, args.output_dir)
        self.notes = [*allowed.notes(trainer, devices), *request.notes(devices)]
        size = args.per_device_train_batch_size
        self.size = trainer._train_batch_size = overridden("local_batch_size", size)
        total = size * args.gradient_accumulation_steps * options.devices
        self.global_size = overridden("global_batch_size", total)
        self.micro_batches = max(1, self.global_size // self.size)
        self.processes.for_one(self.prepare_data)()
        self.prepare_trainer()
        self.shard = self.choose_sharding()
        trained = sum(p.numel() for p in trainer.model.parameters() if p.requires_grad)
        self.saves_optimizer = not self.shard or trained <= MAX_PARAMETERS_WITH_OPTIMIZER
        self.step = self.make_step()
        self.progress = Progress(trainer, self.step, self.data)
        self.progress.reset_loss()
        if not (run and run.worker):
            for note in (*self.notes, *self.differences(), *self.rank_warnings()):
                warn(note)
            self.note_short_examples()
            self.check_untrained_tokens()
        self.script, self.keys = self.job().build()
        self.progress.tracker = self.script.tracker
        self.step.trainable = self.script.trainable
        self.owners = Owners(trainer, self.script.tracker)
        self.keys |= {key: json.dumps(value) for key, value in self.extra_config_keys()}
        self.script.facts, self.script.state.first_step = self.facts(), self.origin.step
        self.script.load_initial = self.load_origin if self.origin.folder else None
        if isinstance(self.data, Sampled) and not (run and run.worker or self.has_stock_order):
            self.data.check()
        if isinstance(self.data, Prompts):
            self.script.data_fingerprint += f", rollout_batches={options.rollout_batches}"
            self.script.estimates["rollout_batches"] = options.rollout_batches
            self.script.estimates["rollout_steps"] = self.data.period // self.micro_batches
        examples = examples_of(trainer)
        if self.script.described:
            self.describe_data(self.script.described)
        if run and run.is_finetune:
            # Only the user's key decides, as for the engine.
            self.keys.pop(frozen.KEY, None)
            # As in the engine, all tokens belong to the job's identity, and its folder does not.
            del self.script.facts["output_dir"]
            tokens = examples._fingerprint()
            self.script.data_fingerprint = f"{tokens} in {self.script.data_fingerprint}"
        if run and run.is_dry_run and uses_fla(trainer.model):
            self.script.estimates["uses_fla"] = True
        if run and not run.has_weights and isinstance(examples, Examples):
            activations = activation_bytes(trainer.model, args, examples._longest())
            if reference := getattr(trainer, "ref_model", None):
                # Every rank holds all of it.
                activations += sum(weight.nbytes for weight in reference.parameters())
            self.script.estimates["activations"] = activations
            try:
                self.script.estimates["work"] = describe_work(trainer, examples)
            except Exception as error:  # Any configuration may lack a size, and still train.
                warn(f"the model's step time cannot be estimated: {error!r}")
            self.keys["training.dataset_path"] = examples._shown()

    def describe_data(self, described: dict[str, Any]) -> None:
        trainer, run = self.trainer, launch.current
        if has_examples := isinstance(examples := examples_of(trainer), Examples):
            described |= examples._description()
        if run and run.is_finetune:
            described["tokenizer"] = {}
        else:
            tokenizer = getattr(trainer, "processing_class", None)
            described |= describe_tokenizer(trainer.model, described, tokenizer, has_examples)

    def check_untrained_tokens(self) -> None:
        run, examples = launch.current, examples_of(self.trainer)
        is_resumed = self.stored and self.stored.has_trained
        if isinstance(examples, Examples) and not is_resumed and (not run or run.has_weights):
            examples._check_tokens(self.trainer.model)

    def make_step(self) -> TrainingStep:
        common = (self.trainer, self.processes, self.is_legacy, self.shard)
        if count := self.options.rollout_batches:
            return RolloutStep(*common, data=self.data, rollout_batches=count)
        return TrainingStep(*common)

    def prepare_data(self) -> None:
        trainer, args = self.trainer, self.args
        if setting("training.seed", native.DEFAULT_SEED) != native.DEFAULT_SEED:
            torch.manual_seed(derive_seed("order", args.seed) % 2**32)
        loader = self.loader = trainer.get_train_dataloader()
        self.data: Any = getattr(loader, "dataset", None)
        # The micro-batches and the steps of an epoch. A stream has none.
        self.batches = self.epoch_steps = 0
        if is_indexed(loader):
            group = self.micro_batches if self.is_legacy else self.options.devices
            self.batches = len(loader) - (len(loader) % group if args.dataloader_drop_last else 0)
            self.epoch_steps = -(-self.batches // self.micro_batches)
            self.has_stock_order = type(sampler_of(loader)).__name__ in STOCK_ORDER
            if not self.batches:
                raise ValueError(
                    f"the {len(loader.dataset)} samples of train_dataset give no batch"
                )
            if self.options.rollout_batches:
                self.has_stock_order = is_repeat_sampler(sampler_of(loader))
                self.data = Prompts(loader, args)
                self.data.skipped = self.origin.step
            elif not self.is_legacy:
                self.data = Sampled(loader, self.size, self.micro_batches, self.batches)
                self.data.skipped = self.origin.step
        elif not (isinstance(self.data, IterableDataset) and isinstance(self.data, Stream)):
            raise TypeError(
                "get_train_dataloader must give a plain DataLoader with a batch size or a batch "
                "sampler. An iterable train_dataset needs state_dict() and load_state_dict(), as "
                "datasets.IterableDataset has"
            )
        elif self.origin.step:
            raise ValueError(
                f"resume_from_checkpoint: {self.origin.folder} has no position for a streamed "
                "train_dataset. To start from its weights, load them with from_pretrained"
            )
        elif (size := getattr(loader.batch_sampler, "batch_size", None)) != self.size:
            raise ValueError(f"get_train_dataloader must batch a stream by {self.size}, not {size}")

    def prepare_trainer(self) -> None:
        trainer, args, run = self.trainer, self.args, launch.current
        with patched(args, gradient_accumulation_steps=self.micro_batches):
            sized = LoaderLength(self.loader.dataset, self.batches) if self.batches else self.loader
            plan = self.processes.for_one(trainer.set_initial_training_values)
            needs_size = "total_train_batch_size" in inspect.signature(plan).parameters
            values = plan(args, sized, *[self.global_size] * needs_size)
        self.epochs, _, _, self.samples, _, self.epoch_length, self.planned = values
        self.steps = self.planned - self.origin.step
        if run and "training.steps" in run.overrides and run["training.steps"] != self.steps:
            self.steps = run["training.steps"]
            if self.epoch_steps:
                self.epochs = -(-(self.origin.step + self.steps) // self.epoch_steps)
        if self.origin.step and self.steps < 1:
            raise ValueError(
                f"resume_from_checkpoint: {self.origin.folder} has all {self.planned} steps. "
                "Raise max_steps or num_train_epochs to train on"
            )
        self.init_state(None)
        trainer.accelerator.free_memory()
        # The model may be too large for one device.
        with patched(trainer.accelerator, device_placement=False):
            model, _ = trainer._prepare_for_training(self.planned, self.loader, None)
        if model is not trainer.model:
            raise TypeError(f"elastic.hf cannot train a model wrapped in {type(model).__name__}")
        # elastic steps the optimizer inside Accelerate's wrapper.
        trainer.optimizer._opt_called = True
        self.optimizer = trainer.optimizer.optimizer
        self.follow_validation_keys()

    def init_state(self, folder: str | None) -> None:
        trainer = self.trainer
        before = trainer.state
        trainer._init_training_state(self.planned, self.epoch_steps or 1, self.epochs, folder, None)
        trainer.state.max_steps = self.origin.step + self.steps
        if folder:
            # Take the intervals from the arguments and not the folder, as ranks that join later do.
            for name in ("logging_steps", "eval_steps", "save_steps"):
                setattr(trainer.state, name, getattr(before, name))
            exported = trainer.state.stateful_callbacks
            trainer.state.stateful_callbacks = before.stateful_callbacks | exported

    def load_origin(self) -> None:
        loaders = {
            "weights": self.trainer._load_from_checkpoint,
            "trainer_state.json": self.init_state,
            "optimizer.pt or scheduler.pt": self.trainer._load_optimizer_and_scheduler,
            "scaler.pt": self.trainer._load_scaler,
        }
        for part, load in loaders.items():
            try:
                # For several processes, the trainer would load the whole optimizer onto the GPU.
                self.processes.for_one(load)(self.origin.folder)
            except Exception as error:
                raise ValueError(
                    f"resume_from_checkpoint: cannot load the {part} of {self.origin.folder} "
                    f"({error!r}). Name an intact checkpoint of this model"
                ) from error
        self.progress.reset_loss()

    def interval(self, kind: str) -> int:
        """The steps between evaluations or saves, or 0."""
        steps = {"steps": getattr(self.trainer.state, f"{kind}_steps"), "epoch": self.epoch_steps}
        strategy = getattr(self.args, f"{kind}_strategy")
        return int(steps.get(getattr(strategy, "value", strategy)) or 0)

    def follow_validation_keys(self) -> None:
        """Checks the `validation` keys at the launch, and applies them to a worker's trainer."""
        run, interval = launch.current, self.interval("eval")
        if run and not run.worker:
            if run["validation.enable"] and not interval:
                raise ValueError("validation.enable is set, but the trainer has no eval_strategy")
            if "validation.steps" in run.overrides:
                self.notes.append("validation.steps has no effect: pass a smaller eval_dataset")
        elif run and interval and not run["validation.enable"]:
            self.args.eval_strategy = "no"
        elif run and interval not in (0, run["validation.freq"]):
            self.args.eval_strategy, self.trainer.state.eval_steps = "steps", run["validation.freq"]

    def choose_sharding(self) -> bool:
        model = self.trainer.model
        _, shard, dtype, units, *_ = self.options
        self.dtype = dtype or (torch.bfloat16 if self.args.bf16 else None)
        if shard is not False:
            try:
                for name in allowed.listeners(self.trainer, allowed.OPTIMIZER_EVENTS):
                    raise ValueError(f"{name} needs the whole gradient, so it needs shard=False")
                find_units(model, self.optimizer, self.dtype, units)  # Only its checks matter.
                return True
            except (TypeError, ValueError) as error:
                if shard or dtype or units:
                    raise
                why = str(error).replace("shard=True", "sharding")
                check_fits(model, why)
                self.notes.append(f"not sharding, so every rank holds the whole model: {why}")
        self.dtype = dtype
        if any(tensor.device != device() for tensor in (*model.parameters(), *model.buffers())):
            model.to(device())
        return False

    def job(self) -> Job:
        trainer, args, scheduler = self.trainer, self.args, self.trainer.lr_scheduler
        kinds = {kind.__name__ for kind in type(scheduler).__mro__}
        # The trainer's evaluation steps such a scheduler.
        plateau = {"plateau": scheduler} if kinds & {"ReduceLROnPlateau", "GreedyLR"} else {}
        return Job(
            trainer.model,
            self.optimizer,
            self.data,
            self.step,
            steps=self.steps,
            epochs=self.epochs if self.epoch_steps else None,
            global_batch_size=self.global_size,
            local_batch_size=self.size,
            scheduler=None if plateau else scheduler,
            max_norm=args.max_grad_norm if (args.max_grad_norm or 0) > 0 else math.inf,
            collate_fn=self.loader.collate_fn,
            num_workers=self.loader.num_workers,
            shuffle=getattr(args, "train_sampling_strategy", "random") == "random",
            drop_last=bool(self.epoch_steps and args.dataloader_drop_last),
            seed=args.seed if args.data_seed is None else args.seed + ((args.data_seed + 1) << 32),
            shard=self.shard,
            dtype=self.dtype,
            units=self.options.units,
            save_frozen_weights=self.options.save_frozen_weights,
            state={"trainer": self.progress} | plateau | self.step.scaler.state(),
        )

    def extra_config_keys(self) -> Iterator[tuple[str, object]]:
        if self.shard and self.options.max_round:
            yield ROUND_KEY, self.options.max_round
        if isinstance(self.data, Prompts):
            # A policy's loss stays near zero, so a rise says nothing about divergence.
            yield "training.max_high_loss_steps", 0
            # The speed in each log line then covers one rollout and its steps.
            yield "metrics.log_freq", self.data.period // self.micro_batches
        if self.interval("eval"):
            yield from [("validation.enable", True), ("validation.freq", self.interval("eval"))]
            if self.args.eval_on_start:
                yield "validation.on_start", True
        if self.origin.step:
            # `save_total_limit` may delete the origin.
            yield "checkpoint.enable_first_step_checkpoint", True
        elif self.interval("save"):
            yield "checkpoint.interval", self.interval("save")
        if self.is_legacy and self.args.load_best_model_at_end:
            yield "checkpoint.keep_latest_k", 0
        elif self.args.save_total_limit:
            yield "checkpoint.keep_latest_k", self.args.save_total_limit
        if self.stored:
            stopped_at = self.stored.stopped_at if self.resume else None
            yield "job.script_resumed_at", stopped_at or self.stored.resumed_at

    def facts(self) -> dict[str, object]:
        facts: dict[str, object] = {"output_dir": os.path.normpath(self.args.output_dir)}
        if not self.trainer._created_lr_scheduler:
            facts |= schedule_of(members(self.script.state.scheduler))
        if self.origin.folder:
            facts |= {"resumed_from": self.origin.folder, "resumed_step": self.origin.step}
        experiment = EXPERIMENT
        if self.options.rollout_batches:
            experiment = EXPERIMENT + support.EXPERIMENT
            facts["reward_funcs"] = getattr(self.trainer, "reward_func_names", [])
        # A float may be written as an integer. Stored jobs of other trainers did not record those.
        floats = []
        if allowed.trl_trainer(type(self.trainer)) in allowed.FOR_ONE_DEVICE:
            floats = [one.name for one in fields(self.args) if one.type in (float, float | None)]
        for name, value in allowed.changed(self.args).items():
            is_own = name not in TrainingArguments.__dataclass_fields__
            # A subclass's other arguments may be paths or process counts.
            if name in experiment or (is_own and (type(value) is float or name in floats)):
                facts[name] = value
        return facts

    def differences(self) -> Iterator[str]:
        """Yields warnings where results or files will differ from those of the stock loop."""
        model, args, devices = self.trainer.model, self.args, self.options.devices
        steps = self.stored.steps if self.stored and self.stored.has_trained else None
        # `identity` reports the change of a schedule that the script has made itself.
        is_reported = self.stored and "schedule" in self.stored.facts
        is_constant = "constant" in args.lr_scheduler_type
        if steps not in (None, self.steps) and not (is_constant or is_reported):
            yield f"the job goes from {steps} to {self.steps} steps, and follows the new schedule"
        if self.is_legacy:
            yield "this job keeps the data order and loss scale of the release that created it"
            return
        found = []
        if not self.batches:
            found.append("elastic splits the stream, and shuffles it unless sampling is sequential")
        elif not self.has_stock_order:
            found.append(f"{type(sampler_of(self.loader)).__name__} gets another random seed")
        if devices > 1 and self.batches and not args.dataloader_drop_last:
            if len(self.loader.dataset) % (devices * self.size):
                found.append("an epoch's last step is not padded with repeated samples")
        if args.neftune_noise_alpha or dropout_rates(model):
            found.append("dropout and noise draw other random numbers")
        if self.shard and self.dtype == torch.bfloat16:
            found.append("all weights are cast to bfloat16 for compute, and updated in float32")
        elif self.shard and any(p.requires_grad and p.itemsize < 4 for p in model.parameters()):
            found.append("16-bit weights are updated in float32")
        if found and not (launch.current and launch.current.is_finetune):
            yield f"the loss will differ slightly from the stock Trainer's: {'; '.join(found)}"
        if not (self.saves_optimizer or args.save_only_model or args.save_strategy == "no"):
            yield "checkpoint-N folders get no optimizer.pt: the job's own checkpoints have it"

    def note_short_examples(self) -> None:
        """A device is mostly idle in a micro-batch of few tokens. Only a new job can change it."""
        run, examples = launch.current, examples_of(self.trainer)
        if not (run and run.is_finetune) or self.stored or self.micro_batches < 2:
            return
        sample = evenly_spaced(range(len(examples)), min(len(examples), 100))
        tokens = self.size * sum(len(examples[at]["input_ids"]) for at in sample) // len(sample)
        if tokens < SHORT_MICRO_BATCH:
            print(
                f"elastic: note: a micro-batch has only about {tokens} tokens, which leaves a GPU "
                "mostly idle: raise training.local_batch_size (--train.micro_batch_size of "
                "`elastic finetune`) if your longest examples then still fit",
                file=run.stderr,
            )

    def rank_warnings(self) -> Iterator[str]:
        run, devices = launch.current, self.options.devices
        ranks = run["elastic.min_nodes"] * run["elastic.nproc_per_node"] if run else 1
        if run and run.is_finetune and "elastic.max_nodes" in run.overrides:
            ranks = run["elastic.max_nodes"] * run["elastic.nproc_per_node"]
        if ranks > self.micro_batches:
            advice = f"pass devices={ranks} to elastic.hf, which multiplies the batch"
            if allowed.trl_trainer(type(self.trainer)) in allowed.FOR_ONE_DEVICE:
                advice = "raise gradient_accumulation_steps"
            elif run and run.is_finetune:
                advice = "raise sft.examples_per_step, or training.global_batch_size if you set it"
            yield (
                f"a step has {self.micro_batches} micro-batches, so only that many of {ranks} "
                f"ranks train: {advice}"
            )
        if self.options.rollout_batches:
            yield from support.notes(self.trainer.args, self.options.rollout_batches, ranks)
        modules = self.trainer.model.modules()
        if devices > 1 and any(isinstance(one, nn.SyncBatchNorm) for one in modules):
            yield f"SyncBatchNorm normalizes each micro-batch alone, and not over {devices} devices"


class LoaderLength:
    def __init__(self, dataset: object, batches: int) -> None:
        self.dataset, self.batches = dataset, batches

    def __len__(self) -> int:
        return self.batches


def check_fits(model: nn.Module, why: str) -> None:
    """Raises if the weights and float32 gradients alone exceed one device's memory."""
    trained = [p for p in model.parameters() if p.requires_grad]
    needed = sum(p.nbytes for p in model.parameters()) + sum(4 * p.numel() for p in trained)
    if device().type == "cuda":
        capacity = torch.cuda.get_device_properties(device()).total_memory
    else:
        capacity = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    if needed > capacity:
        raise ValueError(
            f"the weights and gradients need {needed / 1e9:.1f} GB, and {device()} has "
            f"{capacity / 1e9:.1f} GB, so the model must be sharded. But {why}"
        ) from None
