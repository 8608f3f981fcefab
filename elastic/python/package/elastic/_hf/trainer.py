"""The methods of `Trainer` that `elastic.hf` overrides."""

import inspect
import sys
from contextlib import ExitStack, nullcontext
from functools import partial, wraps
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import nn

from _elastic import launch, results

from .._base.patching import patched
from .._base.source import names_in
from .._inspection.processes import Processes
from .._inspection.wrapped import assume_wrapper
from .._model.device_map import STRATEGIES, remove_device_map
from .._process import device, warn
from .._sharding.trained import move_whole
from . import allowed, checkpoints, evaluation
from .arguments import take_request
from .older import Older
from .rollouts.support import check_arguments
from .setup import Options, Setup
from .training import Training

Stock: Any = transformers.Trainer
Parent: Any = Stock if hasattr(Stock, "_init_training_state") else Older
# These methods see one process: loaders must give all batches, and the model needs no DDP wrapper.
FOR_ONE = ("get_train_dataloader", "get_eval_dataloader", "get_test_dataloader", "_wrap_model")


class Base(Parent):  # type: ignore[misc]
    """It comes just before `Trainer` in the MRO, so that `super()` in any subclass reaches it."""

    _options: Options
    _processes: Processes
    # Set while the loop runs.
    _training: Training | None = None
    _resume: Any = None
    _used_optimizer: object = None

    def create_accelerator_and_postprocess(self) -> None:
        super().create_accelerator_and_postprocess()
        if self.args.use_cpu and device().type != "cpu":
            raise ValueError("use_cpu=True: pass --elastic.device=cpu, or hide the GPUs")
        # TrainingArguments chooses the first GPU, and DataParallel over the others.
        settings: Any = vars(self.args)
        settings.update(_setup_devices=device(), _n_gpu=int(device().type == "cuda"))
        self._processes.adopt(self.accelerator)
        settings.update(distributed_state=self._processes.copy(self.args.distributed_state))
        # There is no process group through which the main rank could send a stream's batches.
        self.accelerator.dataloader_config.dispatch_batches = False

    def call_model_init(self, *args: Any, **kwargs: Any) -> Any:
        model = super().call_model_init(*args, **kwargs)
        remove_device_map(model)
        return model

    def _move_model_to_device(self, model: nn.Module, target: torch.device) -> None:
        # With `precompute_ref_log_probs`, DPOTrainer's constructor runs the model.
        if self._options.shard is False or getattr(self.args, "precompute_ref_log_probs", False):
            super()._move_model_to_device(model, target)

    def train(
        self, resume_from_checkpoint: Any = None, trial: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        if trial is not None:
            raise ValueError("a job is one training run: start one for each trial")
        # Only a new job loads that checkpoint.
        self._resume = resume_from_checkpoint
        self._processes.show(num_processes=self._options.devices)
        output = super().train(None, None, *args, **kwargs)
        # One process runs the rest of the script.
        self._processes.show(num_processes=1)
        return output

    def _inner_training_loop(self, *_: Any, **given: Any) -> Any:
        reuses_optimizer = self.optimizer is not None and self.optimizer is self._used_optimizer
        # The script may have made another trainer since this one.
        self._processes.activate()
        setup = Setup(self, self._options, given["resume_from_checkpoint"] or self._resume)
        if reuses_optimizer and setup.shard:
            warn("a second train() of a sharded model starts with a new optimizer state")
        self._used_optimizer = self.optimizer
        training = Training(setup, given["ignore_keys_for_eval"])
        if self._options.devices > 1:
            assume_wrapper(self.model)  # The script may expect DDP's `module` and `no_sync`.
        with patched(self, _training=training):
            training.run()
        results.folders.insert(0, Path(self.args.output_dir).resolve())
        checkpoints.find_best(setup)
        return self._finalize_training(None, setup.samples, training.progress.started)

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        if self._training is None:
            return super()._evaluate(*args, **kwargs)
        with patched(self, evaluate=partial(self._training.evaluate, self.evaluate)):
            return super()._evaluate(*args, **kwargs)

    def evaluation_loop(self, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        stock = super().evaluation_loop
        if self._training:
            return evaluation.run(self._training, stock, dataloader, *args, **kwargs)
        if self.place_model_on_device and next(self.model.parameters()).device != device():
            if self._used_optimizer is not None and device().type == "cuda":
                # A model that has been trained in shards may not fit.
                move_whole([self.model], device())
            super()._move_model_to_device(self.model, device())
        return stock(dataloader, *args, **kwargs)

    def _load_from_checkpoint(self, resume_from_checkpoint: str, model: Any = None) -> None:
        load = partial(super()._load_from_checkpoint, resume_from_checkpoint, model)
        checkpoints.load_weights(self, resume_from_checkpoint, load)

    def _load_best_model(self) -> None:
        best, run = self.state.best_model_checkpoint, launch.current
        checkpoints.load_weights(self, best, super()._load_best_model)
        if run and self.state.best_global_step != self.state.global_step:
            said = f"the script's model is {best}, the best by {self.args.metric_for_best_model}"
            print(f"{said}; the job's digest is that of the last step", file=run.stdout, flush=True)

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        save = partial(super()._save_checkpoint, *args, **kwargs)
        self._training.save(save) if self._training else save()

    def _save(self, output_dir: str | None = None, state_dict: Any = None) -> None:
        if self._training and not self.args.should_save:
            return
        if results.folders and output_dir and not self._training:
            results.folders.append(Path(output_dir).resolve())
        with ExitStack() as stack:
            if self._training:
                wanted = partial(checkpoints.is_saved, self.model)
                stack.enter_context(self._training.script.whole_model(wanted))
            if not hasattr(self.model, "save_pretrained"):
                state_dict = checkpoints.untied(state_dict or self.model.state_dict())
            super()._save(output_dir, state_dict)

    def _save_rng_state(self, output_dir: str) -> None:
        with self._processes.showing(num_processes=1):
            super()._save_rng_state(output_dir)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        if self._training is None or self._training.setup.saves_optimizer:
            super()._save_optimizer_and_scheduler(output_dir)
        else:
            torch.save(self.lr_scheduler.state_dict(), f"{output_dir}/scheduler.pt")


def subclass(kind: Any, options: Options) -> type[Any]:
    bases = (Base,) if kind is Stock else (kind, Base)

    class Elastic(*bases):  # type: ignore[misc]
        _options = options

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            given = inspect.signature(super().__init__).bind_partial(*args, **kwargs).arguments
            config: Any = given.get("args")
            if options.rollout_batches:
                check_arguments(given | kwargs)
            if hasattr(config, "model_init_kwargs") and isinstance(given.get("model"), str):
                # TRL's default is "auto". As under a launcher, the model stays on the CPU instead.
                config.model_init_kwargs = dict(config.model_init_kwargs or {})
                if config.model_init_kwargs.get("device_map", "auto") in STRATEGIES:
                    config.model_init_kwargs["device_map"] = None
            elif isinstance(given.get("model"), nn.Module):
                # Remove the hooks now: later, that would also undo the trainer's `forward` wrapper.
                remove_device_map(given["model"])
            self._processes = Processes(options.devices)
            if isinstance(config, transformers.TrainingArguments):
                # The arguments may have been created before `import elastic` wrapped their class.
                take_request(config)
                config.distributed_state = self._processes.copy(config.distributed_state)
            # A fine-tune's `output_dir` is in the checkpoint folder, which only the job may create.
            is_finetune = launch.current and launch.current.is_finetune
            with patched(config, output_dir=".") if is_finetune else nullcontext():
                super().__init__(*args, **kwargs)
            # If the calling code divides work among processes, it must see only one.
            if allowed.divides_work(names_in(sys._getframe(1).f_code)):
                self._processes.show(num_processes=1)

    def for_one_process(name: str) -> None:
        """Wraps a method, including the script's override, so that it sees a single process."""

        @wraps(getattr(kind, name), ("__doc__", "__name__"))
        def method(self: Any, *args: Any, **kwargs: Any) -> Any:
            view = self._processes.for_one if name in FOR_ONE else self._processes.as_one()
            return view(getattr(super(Elastic, self), name))(*args, **kwargs)

        setattr(Elastic, name, method)

    for name in (*FOR_ONE, "evaluate", "predict"):
        for_one_process(name)
    Elastic.__name__ = Elastic.__qualname__ = kind.__name__
    return Elastic
