"""The trainer's callbacks, logging, evaluation and saving, as the body of elastic's loop.

Every rank runs `body` between steps. Rank 0 is the main rank, and may change after a failure.
A `Turn` is "due" if its body has yet to run, and "loaded" if the state came from another rank or a
checkpoint. Code under `loop.replaying()` runs on this rank alone, and the state is then restored.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from .._base import presence
from .._base.copies import Copies
from .._base.patching import patched
from .._base.source import names_of
from .._base.wire import decode
from .._callbacks import stop
from .._data.sampled import Sampled
from .._data.streams import Streams
from .._process import reseed, warn
from .._run import train
from .._training.loop import Abandoned, Turn
from . import allowed, checkpoints
from .progress import encode_logs
from .rollouts.step import RolloutStep
from .setup import Setup

# The job is built from these, so a callback cannot change them.
FIXED = {
    "trainer": ["model", "optimizer", "lr_scheduler"],
    "args": ["max_grad_norm", "gradient_accumulation_steps"],
}


class Training:
    def __init__(self, setup: Setup, ignore_keys: list[str] | None) -> None:
        self.setup, self.ignore_keys = setup, ignore_keys
        self.trainer, self.args = setup.trainer, setup.args
        self.script, self.progress = setup.script, setup.progress
        self.loop = self.script.add_loop(can_abandon=True)
        self.tracker = self.script.tracker
        self.rollouts = setup.step if isinstance(setup.step, RolloutStep) else None
        if self.rollouts:
            self.rollouts.attach(self.loop)
        self.fixed = {
            (of, name): getattr(getattr(self, of), name) for of in FIXED for name in FIXED[of]
        }
        # Whether this process has sent `on_train_begin`, and has done so as the main one.
        self.has_started = self.has_started_as_main = False
        # The number of `log_history` entries that all ranks agree on.
        self.logged = 0
        callbacks = self.trainer.callback_handler.callbacks
        self.dividing = {type(one) for one in callbacks if allowed.divides_work(names_of(one))}
        self.has_own_evaluate = any(allowed.overrides(self.trainer, "evaluate"))
        self.has_substeps = bool(allowed.listeners(self.trainer, ["on_substep_end"]))

    def run(self) -> None:
        handler, optimizer = self.trainer.callback_handler, self.setup.optimizer
        call_event = partial(self.call_event, handler.call_event)
        with patched(handler, call_event=call_event), ExitStack() as hooks:
            if allowed.listeners(self.trainer, allowed.OPTIMIZER_EVENTS):
                before, after = (partial(self.fire, event) for event in allowed.OPTIMIZER_EVENTS)
                hooks.enter_context(optimizer.register_step_pre_hook(before))
                hooks.enter_context(optimizer.register_step_post_hook(after))
            for turn in train(self.script, self.setup.keys):
                with suppress(Abandoned):
                    self.body(turn)
        self.set_rank(0)
        if self.progress.is_in_eval_mode:
            self.trainer.model.eval()

    def body(self, turn: Turn) -> None:
        presence.announce()  # Processes that start from now on know that they are joining.
        self.progress.trim_history()
        self.logged = len(self.trainer.state.log_history)
        if self.rollouts and turn.is_rollout:
            self.rollouts.roll_out()
        elif turn.is_due and self.loop.info.step == 0:
            self.begin_training()
        else:
            if turn.is_loaded:
                self.catch_up(turn)
            if turn.is_due:
                self.end_step(turn)
                self.progress.is_in_eval_mode = not self.trainer.model.training
        if self.rollouts and self.progress.has_begun:
            needs_rollout = self.rollouts.needs_rollout()
            self.loop.outcome = self.loop.outcome._replace(needs_rollout=needs_rollout)
        for (owner, name), value in self.fixed.items():
            if getattr(getattr(self, owner), name) != value:
                raise RuntimeError(f"a callback changed {owner}.{name}, which is fixed for a job")

    def fire(self, event: str, *_: object) -> None:
        trainer = self.trainer
        send = getattr(trainer.callback_handler, event)
        trainer.control = send(trainer.args, trainer.state, trainer.control)

    def call_event(self, stock: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Sends an event to the callbacks. They see a change of rank only between two events."""
        if self.loop.is_inside:
            self.set_rank(self.loop.rank)
        everyone, processes = self.trainer.callback_handler.callbacks, self.setup.processes
        # Callbacks see `devices` processes even inside an evaluation, which itself sees one.
        with processes.showing(num_processes=processes.devices), ExitStack() as patches:
            for callback in (one for one in everyone if type(one) in self.dividing):
                method = processes.as_one()(getattr(callback, args[0]))
                patches.enter_context(patched(callback, **{args[0]: method}))
            return stock(*args, **kwargs)

    def set_rank(self, rank: int) -> None:
        trainer = self.trainer
        self.setup.processes.set_rank(rank)
        trainer.state.is_world_process_zero = trainer.state.is_local_process_zero = rank == 0
        if rank == 0 and self.has_started and not self.has_started_as_main:
            # Progress bars and trackers open in this event, on the main rank only.
            for callback in trainer.callback_handler.callbacks:
                if getattr(callback, "_initialized", None) is True:
                    callback._initialized = False
            hooks = Copies(self.script.isolation.hooks)
            self.has_started_as_main = True
            with self.loop.replaying():
                self.fire("on_train_begin")
            hooks.restore()

    def start_callbacks(self) -> None:
        if not self.has_started:
            self.has_started, self.has_started_as_main = True, self.loop.rank == 0
            self.fire("on_train_begin")
            # `record` saves the callbacks' changes, except those that its argument selects.
            self.tracker.is_waiting = False
            if self.loop.is_alone:  # This rank is catching up, so the saved values win.
                self.tracker.record(lambda change: not self.tracker.is_setting(change))
                self.tracker.apply(self.tracker.saved)
            else:
                self.tracker.record(self.setup.owners.is_local)

    def begin_training(self) -> None:
        setup = self.setup
        if setup.resume and not setup.origin.folder and self.loop.rank == 0:
            warn("resume_from_checkpoint: the job has no checkpoint, so it starts at step 1")
        self.start_callbacks()
        if self.args.eval_on_start:
            self.trainer._evaluate(None, self.ignore_keys, skip_scheduler=True)
        self.begin_step()

    def catch_up(self, turn: Turn) -> None:
        """Sends the events that this process has missed, for what its callbacks keep locally."""
        trainer, progress = self.trainer, self.progress
        if progress.is_migrated:
            progress.epoch, done = self.position(turn.consumed)
            trainer.state.epoch = progress.epoch + done / (self.setup.epoch_steps or 1)
        with self.loop.replaying():
            self.start_callbacks()
            if progress.has_begun:
                self.fire("on_epoch_begin")
                self.set_epoch()
                self.fire("on_step_begin")
        if progress.has_begun or turn.is_last:
            return
        # The job continues after a stop, or from a checkpoint of the first release.
        trainer.control.should_training_stop = False
        interval = progress.is_migrated and self.setup.interval("eval")
        progress.is_migrated = False
        with self.loop.alone():
            if interval and trainer.state.global_step % interval == 0 and not turn.is_validated:
                trainer._determine_best_metric(trainer._evaluate(None, self.ignore_keys), None)
            self.begin_step()

    def position(self, batches: int) -> tuple[int, int]:
        """The epoch after `batches` global batches, and the steps done in that epoch."""
        data = self.script.data
        if isinstance(data, Streams):
            return data.epoch, 0
        if isinstance(data, Sampled):
            return data.position(batches)
        return divmod(batches, self.setup.epoch_steps)

    def set_epoch(self) -> None:
        """Orders the epoch's data between steps: a large dataset may exceed the step timeout."""
        if isinstance(self.script.data, Sampled):
            self.script.data.set_epoch(self.progress.epoch)

    def begin_step(self) -> None:
        progress = self.progress
        if not progress.has_begun:
            progress.epoch, progress.micro_batches = self.position(self.loop.turn.next_batch)[0], 0
            self.fire("on_epoch_begin")
            with self.tracker.ignoring():
                self.set_epoch()
        progress.has_begun = True
        reseed(self.loop.info.step, "begin")
        self.fire("on_step_begin")
        if self.has_substeps and self.send_substeps():
            self.advance()

    def send_substeps(self) -> bool:
        """Sends each `on_substep_end` before the step. Returns whether a callback cancelled it."""
        trainer, setup, data = self.trainer, self.setup, self.script.data
        count = setup.micro_batches
        if isinstance(data, Sampled):
            count = min(count, data.remaining(self.loop.turn.next_batch))
        self.tracker.record()
        for _ in range(1, -(-count // setup.options.devices)):
            self.fire("on_substep_end")
            if trainer.control.should_epoch_stop or trainer.control.should_training_stop:
                break
        for change in filter(self.tracker.is_setting, self.tracker.record()):
            owner, name = change.path
            raise RuntimeError(
                f"on_substep_end changed {owner.rstrip('.')}.{name}, but the micro-batches of a "
                "step run side by side: change it in on_step_begin"
            )
        self.agree("the substeps")
        return bool(trainer.control.should_epoch_stop or trainer.control.should_training_stop)

    def end_step(self, turn: Turn) -> None:
        trainer, setup, progress, data = self.trainer, self.setup, self.progress, self.script.data
        state, loss = trainer.state, self.loop.info.loss
        if self.args.logging_nan_inf_filter and not math.isfinite(loss):
            loss = trainer._tr_loss / (1 + state.global_step - trainer._globalstep_last_logged)
        trainer._tr_loss += loss
        state.global_step += 1
        done = self.position(turn.consumed - 1)[1] + 1
        progress.micro_batches += setup.step.micro_batches
        if setup.batches:
            given = data.given if isinstance(data, Sampled) else setup.batches
            progress.micro_batches = min(done * setup.micro_batches, given)
        state.epoch = progress.epoch + progress.micro_batches / setup.epoch_length
        if not self.script.trainable.is_training():
            trainer.model.train()
        self.fire("on_step_end")
        self.log_evaluate_save()
        self.advance()

    def advance(self) -> None:
        """Ends the epoch or training if that is due, and otherwise begins the next step."""
        trainer, setup, progress, data = self.trainer, self.setup, self.progress, self.script.data
        turn = self.loop.turn
        ends_epoch = trainer.control.should_epoch_stop and not trainer.control.should_training_stop
        if isinstance(data, Sampled):
            if ends_epoch or not data.remaining(turn.consumed):
                data.end_epoch(turn.consumed)
        elif ends_epoch:
            raise RuntimeError("should_epoch_stop needs a new job and a map-style dataset")
        epoch = self.position(turn.next_batch)[0]
        if epoch > progress.epoch or trainer.control.should_training_stop or turn.is_last:
            progress.has_begun = False
            self.fire("on_epoch_end")
            self.log_evaluate_save()
        was_cut_short = isinstance(data, Sampled) and data.skipped > setup.origin.step
        if turn.is_last:
            return
        if trainer.control.should_training_stop or (was_cut_short and epoch >= setup.epochs):
            return stop()
        self.begin_step()

    def agree(self, purpose: str, metrics: Any = None) -> Any:
        """Sets each control flag that any rank has set. Logs and `metrics` are the main rank's."""
        control, history = self.trainer.control, self.trainer.state.log_history
        flags = [
            name for name, value in vars(control).items() if name.startswith("should_") and value
        ]
        own = flags, encode_logs(history[self.logged :]), encode_logs([metrics or {}])
        everyone = self.loop.gather(purpose, own)
        for flags, _, _ in everyone.values():
            vars(control).update(dict.fromkeys(flags, True))
        main, (_, logs, main_metrics) = next(iter(everyone.items()))
        if main != self.loop.id:
            history[self.logged :], (metrics,) = decode(logs), decode(main_metrics)
        self.logged = len(history)
        return metrics

    def log_evaluate_save(self) -> None:
        trainer = self.trainer
        self.agree("the end of a step")
        control, stock_log = trainer.control, trainer.log
        is_due = control.should_log and trainer.state.global_step > trainer._globalstep_last_logged
        with ExitStack() as first_log:

            def log(*args: Any, **kwargs: Any) -> None:
                first_log.close()
                stock_log(*args, **kwargs)
                self.agree("logging")

            if is_due:
                first_log.enter_context(patched(trainer, log=log))
            trainer._maybe_log_save_evaluate(
                trainer._tr_loss,
                self.loop.info.grad_norm,
                trainer.model,
                None,
                self.progress.epoch,
                self.ignore_keys,
                self.progress.started,
                learning_rate=self.setup.step.learning_rate,
            )
        self.agree("the end of logging, evaluation and saving")
        if self.setup.stored and self.loop.info.step == self.setup.stored.resumed_at:
            # This body is repeated, and the script has asked to continue after its stop.
            trainer.control.should_training_stop = False

    def evaluate(self, stock: Callable[..., Any], **kwargs: Any) -> Any:
        """Evaluates, and starts over if an override needs the main rank and that was lost."""
        undo = self.loop.mark()
        self.set_rank(self.loop.rank)
        was_main = self.loop.rank == 0
        with patched(self.trainer, evaluate=stock):
            metrics = self.agree("the end of an evaluation", stock(**kwargs))
        # A script's own `evaluate` may compute its metrics on the main rank only.
        needs_main = self.has_own_evaluate and not self.loop.is_alone
        if needs_main and not any(self.loop.gather("evaluate", was_main).values()):
            undo()
            self.logged = len(self.trainer.state.log_history)
            return self.evaluate(stock, **kwargs)
        if math.isfinite(loss := (metrics or {}).get("eval_loss", math.nan)):
            self.loop.outcome = self.loop.outcome._replace(validation=float(loss))
        return metrics

    def save(self, stock: Callable[[], None]) -> None:
        trainer, step = self.trainer, self.loop.info.step

        def write() -> object:
            self.set_rank(0)
            checkpoints.write(trainer, stock, step)
            return trainer.state.best_model_checkpoint, trainer.state.stateful_callbacks

        trainer.store_flos()
        saved = self.loop.once("saving a checkpoint", write)
        trainer.state.best_model_checkpoint, trainer.state.stateful_callbacks = saved
        interval = int(self.setup.keys.get("checkpoint.interval", 0))
        if not interval or step % interval:
            self.loop.outcome = self.loop.outcome._replace(save=True)
