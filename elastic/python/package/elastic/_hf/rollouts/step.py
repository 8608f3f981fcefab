"""A training step that first generates completions (a rollout), unless it reuses earlier ones."""

import json
import time
import zlib
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from _elastic import launch

from ..._base.patching import patched
from ..._base.tensors import digest, sample
from ..._base.wire import decode, encode
from ..._model.isolation import eager_modules
from ..._model.state import OPTIONAL
from ..._process import reseed
from ..._state.tracker import SLOTS
from ..._state.views import SomeAttributes
from ..._training.loop import Loop
from ..step import TrainingStep
from ..trl_logs import add_trl_metrics, dump_table, extend_table, table_of, trl_metrics
from .data import Prompts, copy_to_host
from .parts import Parts
from .support import trl_version, unsupported

ROLLOUT = f"{OPTIONAL}rollout"
# The parts of the training state that a rollout changes.
CHANGED = (ROLLOUT, "train_state.user.trainer", SLOTS)
# The trainer's attributes that callbacks may change, in addition to its scalar settings.
SCHEDULED = ("reward_funcs", "reward_weights", "generation_kwargs")
PIECE_BYTES = 64 << 20
# The limit of `RolloutStep.evaluated`, which is part of the header of each state transfer.
MAX_EVALUATED_BYTES = 8 << 20


@dataclass
class RolloutStep(TrainingStep):
    data: Prompts = field(kw_only=True)
    rollout_batches: int = field(kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        # The epoch of the next step, and the number of its generation batch in that epoch.
        self.position = (0, 0)
        # The `position` for which `data.generated` was made.
        self.held: tuple[int, int] | None = None
        data = self.data
        args = self.trainer.args
        sizes = (data.batch_size, data.micro_batches, data.per_generation, data.period)
        # A job that is reconfigured in one of these cannot use its stored rollout.
        self.settings = {
            "shape": (*sizes, bool(args.beta)),
            "scoring": (args.temperature, *getattr(self.trainer, "reward_func_names", ())),
        }
        self.stored_settings = self.settings
        # The table of `log_completions` after the latest rollout, as JSON.
        self.table = as_tensor("{}")
        # That table after an evaluation, compressed: a loop body must not resize a saved tensor.
        self.evaluated: bytes | None = None
        self.began = time.monotonic()

    def attach(self, loop: Loop) -> None:
        self.loop = loop
        loop.script.state.parts[ROLLOUT] = self
        trainer = self.trainer
        loop.tracker.add_settings("generation_config", trainer.generation_config)
        scheduled = SomeAttributes(trainer, "trainer.", lambda name, _: name in SCHEDULED)
        loop.tracker.roots["rollouts"] = scheduled
        scorers = [getattr(trainer, "ref_model", None), *getattr(trainer, "reward_funcs", ())]
        scorers += getattr(trainer, "teacher_models", {}).values()
        models = [one for one in scorers if isinstance(one, torch.nn.Module)]
        loop.tracker.exclude(*models)
        for model in models:
            loop.script.isolation.add_attributes([*eager_modules(model).values()])
        if launch.current and launch.current.worker:
            # The canary, a digest that the workers compare, covers these too.
            loop.script.also_equal = [trl_version(), *(sample(one.parameters()) for one in models)]

    def state_dict(self) -> dict[str, Any]:
        return {
            **self.stored_settings,
            "held": self.held,
            "batches": self.data.generated,
            "trial": self.data.trial,
            "table": self.table,
            "evaluated": self.evaluated,
        }

    def load_state_dict(self, state: dict[str, Any], /) -> None:
        self.stored_settings = {key: state.get(key, own) for key, own in self.settings.items()}
        is_usable = self.stored_settings == self.settings
        self.held = state["held"] if is_usable else None
        self.data.generated = state["batches"] if is_usable else []
        self.data.trial = state["trial"] if is_usable else {}
        self.table = state["table"]
        self.evaluated = state.get("evaluated")
        self.restore_table()

    def restore_table(self) -> None:
        if table := table_of(self.trainer):
            for column in table.values():
                column.clear()
            compressed = self.evaluated
            rows = zlib.decompress(compressed) if compressed else self.table.numpy().tobytes()
            extend_table(table, json.loads(rows))

    def drop_outdated_table(self) -> None:
        """Clears rows made under other settings, just before new rows bring other columns."""
        if self.stored_settings != self.settings:
            self.stored_settings = self.settings
            self.evaluated = zlib.compress(b"{}")
            self.restore_table()

    def after_evaluation(self) -> None:
        """TRL logs an evaluation's rows in place of the oldest ones, until the next rollout."""
        if table := table_of(self.trainer):
            rows = zlib.compress(dump_table(table).encode())
            if len(rows) <= MAX_EVALUATED_BYTES:
                self.evaluated = rows

    def needs_rollout(self) -> bool:
        """Updates `position` after each loop body. Returns whether its rollout is missing."""
        data = self.data
        epoch, steps = data.position(self.loop.turn.next_batch)
        number, data.offset = divmod(steps * data.micro_batches, data.period)
        self.position = (epoch, number)
        if not self.loop.turn.is_rollout:
            self.began = time.monotonic()
        return self.held != self.position

    def roll_out(self) -> None:
        everyone = self.loop.gather("a rollout", self.held == self.position)
        if holders := [member for member, has_it in everyone.items() if has_it]:
            self.copy_from(holders[0])
        else:
            self.generate()

    def generate(self) -> None:
        trainer = self.trainer
        seed = ("rollout", *self.position)
        self.data.set_epoch(self.position[0])
        with (
            self.processes.as_one(),
            self.loop.script.isolation.restoring(),
            patched(trainer, _buffered_inputs=None, _step=self.micro_batches_before()),
            trl_metrics(trainer) as logged,
            Parts(trainer, self.loop, self.rollout_batches, seed).dividing(),
        ):
            trainer.model.train()
            reseed(*seed)
            trainer._prepare_inputs(self.data.prompts(self.position[1]))
            batches = trainer._buffered_inputs
        if not isinstance(batches, list) or len(batches) != self.data.per_generation:
            raise unsupported("_buffered_inputs is not the list of its micro-batches")
        self.data.generated = [copy_to_host(batch) for batch in batches]
        digests = self.loop.gather("the end of a rollout", digest(self.data.generated))
        if len(set(digests.values())) > 1:
            raise RuntimeError(
                "the ranks made different batches of the same completions. The dataset, the chat "
                "template and the trainer's overrides must not depend on the process, the clock or "
                "a random generator of their own"
            )
        self.drop_outdated_table()
        add_trl_metrics(trainer, logged)
        self.table = as_tensor(dump_table(table_of(trainer)))
        self.evaluated = None
        self.held = self.position

    def copy_from(self, sender: bytes) -> None:
        """Copies the rollout from `sender` to the ranks that have joined since it began (RL-4)."""
        parts = [self.loop.script.state.parts[key] for key in CHANGED]
        data = encode([part.state_dict() for part in parts]) if sender == self.loop.id else b""
        received = bytearray()
        while True:
            own = data[len(received) : len(received) + PIECE_BYTES]
            piece = self.loop.gather("the copy of a rollout", own).get(sender)
            if piece is None:
                # The sender was lost. Another turn follows.
                return
            if not piece:
                break
            received += piece
        if self.held != self.position:
            for part, state in zip(parts, decode(bytes(received)), strict=True):
                part.load_state_dict(state)
        if self.stored_settings != self.settings:
            raise RuntimeError(
                f"this rank's rollouts have {self.settings}, but the job's have "
                f"{self.stored_settings}: pass the same arguments and rewards in every process"
            )

    def micro_batches_before(self) -> int:
        return int(self.trainer.state.global_step * self.data.micro_batches)

    def can_run(self) -> bool:
        return bool(self.data.trial or self.data.generated)

    def samples(self, batch: Any, target: torch.device) -> Any:
        return [batch], int(batch["prompt_mask"].sum() + batch["completion_mask"].sum())

    def weight(self, items: int | None) -> int:
        """The tokens count only for the job's speed, since TRL scales the loss itself."""
        return items or 1

    def training_step(self, batch: Any, items: Any) -> Tensor:
        trainer = self.trainer
        step = self.micro_batches_before() + self.loop.script.index
        with patched(trainer, _prepare_inputs=lambda inputs: inputs, _step=step):
            loss = super().training_step(batch, None)
        # TRL has timed only this rank's micro-batches.
        trainer._metrics["train"].pop("step_time", None)
        return loss

    def commit(self, metrics: list[Any], applied: bool) -> bool:
        data = self.data
        self.loop.script.state.unpin()  # From now on, checkpoints include the rollout.
        data.trial = copy_to_host(data.generated[0])
        if data.offset + data.micro_batches >= data.period:
            data.generated = []
            self.held = None
        self.trainer._metrics["train"]["step_time"].append(time.monotonic() - self.began)
        return super().commit(metrics, applied)


def as_tensor(text: str) -> Tensor:
    """Stores text as a tensor, since it may be too large for the header of a state transfer."""
    return torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)
