"""Backports the `Trainer` methods that transformers 5.3 split out of its training loop."""

import shutil
from pathlib import Path
from typing import Any

import transformers
from transformers import TrainerState
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import TrainOutput, speed_metrics

from . import checkpoints

Stock: Any = transformers.Trainer


class Older(Stock):  # type: ignore[misc]
    def _init_training_state(
        self, max_steps: int, _: int, epochs: int, folder: str | None, trial: None
    ) -> None:
        callbacks = [*self.callback_handler.callbacks, self.control]
        kind: Any = TrainerState
        stateful = [one for one in callbacks if isinstance(one, ExportableState)]
        state = kind(stateful_callbacks=stateful)
        state.train_batch_size, state.epoch = self._train_batch_size, 0
        state.compute_steps(self.args, max_steps)
        self.state = kind.load_from_json(f"{folder}/{checkpoints.STATE}") if folder else state
        if folder:
            self._load_callback_state()
        self.state.init_training_references(self, max_steps, epochs, trial)

    def _prepare_for_training(self, max_steps: int, loader: Any, _: None) -> tuple[Any, Any]:
        trainer: Any = self
        if trainer._created_lr_scheduler:
            trainer.lr_scheduler, trainer._created_lr_scheduler = None, False
        self.create_optimizer_and_scheduler(num_training_steps=max_steps)
        if self.args.gradient_checkpointing:
            self.model.gradient_checkpointing_enable(self.args.gradient_checkpointing_kwargs)
        model, trainer.optimizer = self.accelerator.prepare(self.model, trainer.optimizer)
        for name in ("model", "optimizer", "lr_scheduler"):
            setattr(self.callback_handler, name, getattr(self, name))
        self.callback_handler.train_dataloader = loader
        return model, loader

    def _track_num_input_tokens(self, inputs: Any) -> None:
        kind = self.args.include_num_input_tokens_seen
        name = getattr(self.model, "main_input_name", "input_ids")
        if kind == "non_padding" and "attention_mask" in inputs:
            self.state.num_input_tokens_seen += int(inputs["attention_mask"].sum())
        elif kind not in (False, "no") and name in inputs:
            self.state.num_input_tokens_seen += inputs[name].numel()

    def _finalize_training(self, _: None, samples: float, started: float) -> TrainOutput:
        args, state, best = self.args, self.state, self.state.best_model_checkpoint
        if args.load_best_model_at_end and best is not None:
            self._load_best_model()
        self._total_loss_scalar += self._tr_loss.item()
        loss = self._total_loss_scalar / max(state.global_step, 1)
        metrics = speed_metrics("train", started, samples, state.max_steps)  # type: ignore[no-untyped-call]
        self.store_flos()
        metrics |= {"total_flos": state.total_flos, "train_loss": loss}
        self.is_in_train = False
        self._memory_tracker.stop_and_update_metrics(metrics)
        self.log(metrics)
        if best is not None and args.save_total_limit == 1:
            for folder in checkpoints.list_complete(args.output_dir):
                if folder.name != Path(best).name:
                    shutil.rmtree(folder, ignore_errors=True)
        self.control: Any = self.callback_handler.on_train_end(args, state, self.control)
        self._finish_current_push()
        if self.neftune_noise_alpha is not None:
            self.neftune_hook_handle.remove()
        return TrainOutput(state.global_step, loss, metrics)
