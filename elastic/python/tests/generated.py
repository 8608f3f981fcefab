"""generated.py SEED stock|elastic [kills]: a random program for two devices.

It is a `Trainer` script, an Accelerate loop or a plain loop, and saves its outcome in `outcome.pt`.
With `kills`, the main rank dies twice, so that a rank which has joined ends as the main one.
"""

import copy
import os
import random
import shutil
import signal
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import accelerate
import habits
import torch
import transformers
from habits import Peers
from torch import Tensor, nn
from torch.utils.data import DataLoader

Trainer: Any = transformers.Trainer
Callback: Any = transformers.TrainerCallback
DEVICES, WORDS = 2, 8
COMMON: dict[str, list[Any]] = {
    "bf16": [False, False, True],
    "dropout": [0.0, 0.2],
    "accumulation": [1, 2, 3],
    "max_norm": [0.0, 0.3],
    "tied": [False, True],
}
OF_TRAINER: dict[str, list[Any]] = {
    "loss": ["plain", "tokens", "cached", "twice", "own backward", "logged gather", "negatives"],
    "callback": ["average", "patience", "budget", "substeps", "stop in a substep", "short epoch"],
    "sampler": ["random", "sequential", "longer", "shorter"],
    "length": [{"num_train_epochs": 3}, {"max_steps": 7}],
    "shard": [True, True, False],
    "decodes": [False, True],
    "clears": [False, True],
}
OF_LOOP: dict[str, list[Any]] = {
    "rows": [16, 13, 9],
    "drop_last": [False, True],
    "schedule": ["step", "epoch", "unprepared"],
    "end": ["epochs", "break", "return", "short epochs", "trigger"],
    "saves": ["all", "main", "numbered"],
    "average": [False, True],
}
OF_STEPS: dict[str, list[Any]] = {"shard": [True, True, True, False]}
# These are drawn last, so that a seed keeps its other choices.
HABITS: dict[str, list[Any]] = {
    "guard": habits.GUARDS,
    "term": [None] * 3 + habits.HARMLESS * 2 + habits.HARMFUL,
    "unwraps": [False, True],
    "keeps_state": [False, False, True],
}
SIMPLE: dict[str, list[Any]] = {
    "loss": ["plain", "tokens", "logged gather"],
    "callback": ["average", "patience"],
    "sampler": ["random", "sequential"],
}
# Where a trainer may call a collective.
PLACES = "constructor script count loss log callback evaluation save end".split()


def choose(seed: int) -> SimpleNamespace:
    rng = random.Random(seed)
    kind = ["trainer", "trainer", "loop", "trainer", "steps", "loop"][seed % 6]
    options = COMMON | {"trainer": OF_TRAINER, "loop": OF_LOOP, "steps": OF_STEPS}[kind]
    chosen = {name: rng.choice(values) for name, values in options.items()}
    chosen["kills"] = sorted(rng.sample([1, 2, 3], 2))
    chosen |= {name: rng.choice(values) for name, values in HABITS.items()}
    places = rng.sample(PLACES, rng.randrange(5)) if kind == "trainer" else ["loss"]
    chosen["collectives"] = {place: rng.choice(habits.COLLECTIVES) for place in places}
    chosen["copies"] = rng.sample([*habits.COPIES], 6 if kind == "steps" else rng.randrange(3))
    # One refused habit hides all that elastic gets right, so many programs do less.
    if seed % 6 == 3 or seed % 12 == 7:
        chosen |= {name: rng.choice(values) for name, values in SIMPLE.items()}
    if seed % 5 > 2:
        chosen |= {"term": None, "unwraps": False, "collectives": {}}
    chosen["unusual"] = rng.choice([None] * 4 + habits.UNUSUAL)
    chosen["shares_rows"] = rng.random() < 0.3
    # A loop gets only a warning about a loss that asks in two ways.
    if rng.random() < 0.3:
        chosen["unusual"] = rng.choice(habits.MIXED if kind == "trainer" else habits.MIXED[-2:])
    # In the pass that judges a loop's gather, the launcher's missing variable would end the script.
    if kind == "loop" and chosen["unusual"] == "launcher":
        chosen |= {"term": None, "collectives": {}}
    return SimpleNamespace(kind=kind, **chosen)


def refusal(program: SimpleNamespace) -> str | None:
    """What elastic says if it cannot give the stock result."""
    if program.kind == "trainer" and program.loss == "twice" and program.shard:
        return "pass shard=False"
    if program.kind == "trainer" and program.loss == "negatives":
        return "the loss depends on "
    if program.kind != "steps" and program.term in habits.HARMFUL and program.guard != "off":
        return "the loss depends on torch.distributed.all_gather"
    return None


class Block(nn.Linear):
    def decode(self, hidden: Tensor) -> Tensor:
        return nn.functional.linear(hidden, self.weight, self.bias)


class Net(nn.Module):
    def __init__(self, program: SimpleNamespace) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.head = nn.Embedding(WORDS, 4), nn.Linear(4, WORDS)
        self.blocks = nn.ModuleList([Block(4, 4), Block(4, 4)])
        self.dropout, self.decodes = nn.Dropout(program.dropout), getattr(program, "decodes", False)
        if program.tied:
            self.head.weight = self.embed.weight

    def forward(self, ids: Tensor, labels: Tensor) -> dict[str, Tensor]:
        # The stock trainer then draws the same dropout masks.
        torch.manual_seed(int(ids.sum()))
        hidden = self.embed(ids)
        for block in self.blocks:
            hidden = self.dropout(block(hidden).tanh())
        if self.decodes and not self.training:
            hidden = self.blocks[0].decode(hidden)  # type: ignore[operator]
        logits = self.head(hidden).float()
        return {"loss": cross_entropy(logits, labels), "logits": logits}


def cross_entropy(logits: Tensor, labels: Tensor, reduction: str = "mean") -> Tensor:
    return nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction=reduction)


def rows(count: int, is_ragged: bool = True) -> list[dict[str, Tensor]]:
    ids = torch.randint(WORDS, (count, 4), generator=torch.Generator().manual_seed(count))
    masks = [torch.arange(4) >= (4 - row % 3 if is_ragged else 4) for row in range(count)]
    return [{"ids": x, "labels": x.masked_fill(m, -100)} for x, m in zip(ids, masks, strict=True)]


def die_once(program: SimpleNamespace, step: int, is_main: bool) -> None:
    if "kills" in sys.argv and is_main and step in program.kills:
        with suppress(FileExistsError):
            Path(f"killed-{step}").mkdir()
            os.kill(os.getpid(), signal.SIGKILL)


def meet(program: SimpleNamespace, peers: Peers, place: str) -> None:
    if collective := program.collectives.get(place):
        assert (found := peers.agree(collective, 1.5)) == 1.5, (place, collective, found)


def forward(program: SimpleNamespace, peers: Peers, model: Any, inputs: Any) -> Any:
    """The model's outputs, with what the script adds to the loss."""
    outputs = model(**inputs)
    if model.training:
        meet(program, peers, "loss")
        assert not program.unwraps or type(peers.unwrap(model).head) is nn.Linear
        if program.term:
            outputs["loss"] = peers.loss(program.term, outputs["loss"], outputs["logits"])
        if program.unusual:
            term = peers.unusual_loss(program.unusual, model, outputs["logits"])
            outputs["loss"] = outputs["loss"] + term / 9
    return outputs


class Copier:
    """Reads the weights between steps."""

    def __init__(self, program: SimpleNamespace, model: nn.Module) -> None:
        self.model, self.twins = model, {way: copy.deepcopy(model) for way in program.copies}
        self.keeps_state, self.state = program.keeps_state, dict[str, Tensor]()

    def read(self) -> dict[str, list[float]]:
        found: dict[str, list[float]] = {way: [] for way in self.twins}
        for way, twin in self.twins.items():
            # A way that fails gives no values, and the others still count.
            try:
                found[way] = habits.copied(way, self.model, twin)
            except (RuntimeError, TypeError) as error:
                print(f"{way}: {error}")
        if self.keeps_state:
            self.state = self.state or self.model.state_dict()
            found["kept state"] = self.state["head.bias"].tolist()
        return found


class Varying:
    """Its `len()` is an estimate, as that of a sampler which avoids duplicates."""

    batch_size, drop_last, epoch = 2, False, 0

    def __init__(self, change: int) -> None:
        self.change = change

    def __len__(self) -> int:
        return 8

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Any:
        count = 8 + self.change * (self.epoch == 1)
        return iter([(at + self.epoch) % 16, (3 * at + 1) % 16] for at in range(count))


class Steers(Callback):  # type: ignore[misc]
    """It is no `ExportableState`, and has no guard for the main rank."""

    peers: Peers

    def __init__(self, program: SimpleNamespace, copier: Copier) -> None:
        self.program, self.seen, self.substeps, self.parity = program, list[Any](), 0, 0
        self.copier, self.copies = copier, dict[str, list[float]]()

    def on_train_begin(self, args: Any, state: Any, control: Any, model: Any, **_: Any) -> None:
        self.average = model.blocks[1].weight.detach().clone()
        self.is_main = state.is_world_process_zero

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.parity = 1 - self.parity

    def on_step_end(self, args: Any, state: Any, control: Any, model: Any, **_: Any) -> None:
        kind, weight = self.program.callback, model.blocks[1].weight
        assert self.is_main == state.is_world_process_zero and self.parity == state.global_step % 2
        die_once(self.program, state.global_step, self.is_main)
        meet(self.program, self.peers, "callback")
        if self.program.unusual == "prefixed_names":
            assert habits.head_bias(model) is model.head.bias
        self.copies = self.copier.read()
        self.seen.append([state.global_step, self.substeps, args.world_size, str(weight.dtype)])
        self.average.lerp_(weight.detach(), 0.001 if kind == "average" else 0)
        control.should_epoch_stop |= kind == "short epoch" and len(self.seen) == 1
        control.should_training_stop |= kind == "patience" and len(self.seen) == 5
        control.should_training_stop |= kind == "budget" and state.global_step * args.world_size > 9


class SteersSubsteps(Steers):
    def on_substep_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.substeps += 1
        control.should_training_stop |= (
            self.program.callback == "stop in a substep" and state.global_step >= 4
        )


class Opens(Callback):  # type: ignore[misc]
    """It opens a tracker once in each process."""

    is_open = False

    def on_log(self, *_: Any, **__: Any) -> None:
        if not self.is_open:
            self.is_open, os.environ["TRACKER"] = True, "open"
        assert os.environ["TRACKER"]


def trainer_class(program: SimpleNamespace) -> Any:
    class Own(Trainer):  # type: ignore[misc]
        def __init__(self, **parts: Any) -> None:
            super().__init__(**parts)
            self.peers = Peers(program.guard, self.accelerator, self.args)
            self.share = habits.Share(16)
            meet(program, self.peers, "constructor")

        def get_batch_samples(self, *arguments: Any) -> Any:
            batches, items = super().get_batch_samples(*arguments)
            if "count" in program.collectives and program.guard in ("world_size", "remembered"):
                if items is not None:
                    items = sum(batch["labels"].ne(-100).sum() for batch in batches)
                if items is not None and self.peers.count() > 1:
                    torch.distributed.all_reduce(items)
            return batches, items

        def log(self, *arguments: Any, **options: Any) -> None:
            meet(program, self.peers, "log")
            super().log(*arguments, **options)

        def evaluate(self, *arguments: Any, **options: Any) -> Any:
            meet(program, self.peers, "evaluation")
            return super().evaluate(*arguments, **options)

        def _save_checkpoint(self, model: Any, *arguments: Any, **options: Any) -> None:
            super()._save_checkpoint(model, *arguments, **options)
            meet(program, self.peers, "save")
            for wrapped in (model, self.model_wrapped) if program.unwraps else ():
                assert self.peers.unwrap(wrapped).head is self.model.head

        def get_train_dataloader(self) -> Any:
            if program.sampler == "sequential" and program.shares_rows:
                return DataLoader(rows(16), 2, sampler=self.share)  # type: ignore[arg-type]
            if program.sampler not in ("longer", "shorter"):
                return super().get_train_dataloader()
            sampler = Varying(DEVICES if program.sampler == "longer" else -DEVICES)
            return self.accelerator.prepare(DataLoader(rows(16), batch_sampler=sampler))  # type: ignore[arg-type]

        def compute_loss(
            self, model: Any, inputs: Any, return_outputs: Any = False, **more: Any
        ) -> Any:
            if program.loss == "twice" and model.training:
                (model(**inputs)["logits"].square().mean() / 9).backward()
            outputs, labels = forward(program, self.peers, model, inputs), inputs["labels"]
            if return_outputs:
                return outputs["loss"], outputs
            logits, loss = outputs["logits"], outputs["loss"]
            if program.loss == "tokens":
                share = self.accelerator.num_processes / more["num_items_in_batch"]
                term = loss - cross_entropy(logits, labels)
                return cross_entropy(logits, labels, "sum") * share + term
            if program.loss == "cached":
                cross_entropy(leaf := logits.detach().requires_grad_(), labels).backward()  # type: ignore[no-untyped-call]
                link = (logits * leaf.grad).sum() - cross_entropy(logits, labels)
                return loss + link - link.detach()
            if program.loss == "logged gather":
                format(self.accelerator.gather(loss.detach()).mean(), ".3f")
            if program.loss == "negatives":
                return loss + (logits * self.accelerator.gather(logits.detach()).mean(0)).mean()
            return loss

    class OwnBackward(Own):
        def training_step(self, model: Any, inputs: Any, *_: Any) -> Any:
            model.train()
            (loss := self.compute_loss(model, inputs) / 2).backward()
            return loss.detach()

    return OwnBackward if program.loss == "own backward" else Own


def with_trainer(program: SimpleNamespace, elastic: Any) -> dict[str, Any] | None:
    kind, net = trainer_class(program), Net(program)
    steers = (SteersSubsteps if "substep" in program.callback else Steers)(
        program, Copier(program, net)
    )
    if elastic:
        kind = elastic.hf(kind, devices=DEVICES, shard=program.shard)
    args = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=2,
        per_device_eval_batch_size=2,
        gradient_accumulation_steps=program.accumulation,
        train_sampling_strategy="sequential" if program.sampler == "sequential" else "random",
        optim="sgd",
        learning_rate=0.3,
        max_grad_norm=program.max_norm,
        bf16=program.bf16,
        logging_steps=1,
        eval_strategy="steps",
        eval_steps=2,
        # The stock trainer cannot save tied weights of a plain module.
        save_strategy="no" if program.tied else "steps",
        save_steps=1,
        save_only_model=True,
        disable_tqdm=True,
        use_cpu=True,
        **program.length,
    )
    trainer = kind(
        model=net,
        args=args,
        train_dataset=rows(16),
        eval_dataset=rows(8, is_ragged=False),
        compute_metrics=lambda found: {"logits": float(abs(found.predictions).mean())},
        callbacks=[steers, Opens()],
    )
    trainer.model_accepts_loss_kwargs = program.loss == "tokens"
    if program.clears and trainer.is_world_process_zero():
        shutil.rmtree("out", ignore_errors=True)
    trainer.accelerator.wait_for_everyone()
    steers.peers = trainer.peers
    meet(program, trainer.peers, "script")
    trainer.train()
    meet(program, trainer.peers, "end")
    kept = ("step", "epoch", "loss", "grad_norm", "learning_rate", "eval_loss", "eval_logits")
    outcome = {
        "logs": [
            {key: one[key] for key in kept if key in one} for one in trainer.state.log_history
        ],
        "weights": trainer.model.state_dict(),
        "copies": steers.copies,
        "callback": [steers.seen, steers.average],
        "files": sorted(path.name for path in Path("out").glob("*")),
    }
    return outcome if trainer.is_world_process_zero() else None


class Tracker(accelerate.tracking.GeneralTracker):  # type: ignore[misc]
    name, requires_logging_directory, tracker = "file", False, None

    def log(self, values: Any, **_: Any) -> None:
        Path("log").write_text(str(values))


class Records:
    def __init__(self, model: Any) -> None:
        self.lines, self.average = list[Any](), model.head.bias.detach().clone()

    def state_dict(self) -> dict[str, Any]:
        return dict(vars(self))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state)


def with_accelerator(program: SimpleNamespace, elastic: Any) -> dict[str, Any] | None:
    options = {
        "gradient_accumulation_steps": program.accumulation,
        "mixed_precision": "bf16" if program.bf16 else "no",
        "dataloader_config": accelerate.DataLoaderConfiguration(
            use_seedable_sampler=True, data_seed=1
        ),
        "cpu": True,
        "log_with": Tracker(),
        "project_config": accelerate.utils.ProjectConfiguration(
            "out", automatic_checkpoint_naming=program.saves == "numbered"
        ),
    }
    own = {"devices": DEVICES, "max_norm": program.max_norm or None} if elastic else {}
    accelerator = (elastic or accelerate).Accelerator(**options, **own)
    net, peers = Net(program), Peers(program.guard, accelerator)
    accelerate.utils.set_seed(7, device_specific=True)
    if accelerator.is_main_process:
        accelerator.init_trackers("project")
    optimizer = torch.optim.SGD(net.parameters(), 0.3, momentum=0.5)
    schedule: Any = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    data: Any = rows(program.rows), rows(8, is_ragged=False)
    loaders = DataLoader(data[0], 2, True, drop_last=program.drop_last), DataLoader(data[1], 2)
    model, optimizer, loader, held_out = accelerator.prepare(net, optimizer, *loaders)
    schedule = accelerator.prepare(schedule) if program.schedule == "step" else schedule
    accelerator.register_save_state_pre_hook(lambda *_: die_in_a_save())
    accelerator.register_for_checkpointing(records := Records(net))

    def die_in_a_save() -> None:
        if program.saves == "numbered":
            die_once(SimpleNamespace(kills=[0]), 0, True)

    def after_step(epoch: int, loss: Tensor, norm: Any) -> int:
        step = len([line for line in records.lines if line[0] == "step"]) + 1
        die_once(program, step, accelerator.is_main_process)
        rate = optimizer.param_groups[0]["lr"]
        # Under DDP, these terms put other devices' values into the number.
        is_mixed = program.term in ("reported mean", "global mean", "gather layer")
        shown = 0 if is_mixed or program.unusual == "reduced_loss" else loss.item()
        records.lines.append(["step", epoch, len(loader), shown, float(norm), rate])
        if program.schedule == "unprepared":
            schedule.step()
        if program.end == "trigger" and step == 5 and accelerator.is_main_process:
            accelerator.set_trigger()
        return step

    def end_epoch(epoch: int) -> None:
        if program.schedule == "epoch":
            schedule.step()
        model.eval()
        with torch.no_grad():
            found = [accelerator.gather_for_metrics(model(**one)["logits"]) for one in held_out]
        records.lines.append(["epoch", epoch, torch.cat(found).abs().mean().item()])
        if program.saves != "main" or accelerator.is_main_process:
            accelerator.save_state(f"out/epoch-{epoch}")
        accelerator.wait_for_everyone()

    def train() -> None:
        for epoch in accelerator.epochs(4) if elastic else range(4):
            model.train()
            if program.end == "short epochs":
                loader.set_epoch(epoch)
            for batch in loader:
                with accelerator.accumulate(model):
                    loss, norm = forward(program, peers, model, batch)["loss"], 0.0
                    accelerator.backward(loss)
                    if accelerator.sync_gradients and program.max_norm:
                        norm = accelerator.clip_grad_norm_(model.parameters(), program.max_norm)
                    optimizer.step()
                    if program.schedule == "step":
                        schedule.step()
                    optimizer.zero_grad()
                if accelerator.sync_gradients:
                    step = after_step(epoch, loss, norm)
                    if program.average:
                        records.average.lerp_(net.head.bias.detach(), 0.1)
                    if program.end == "return" and step == 5 or accelerator.check_trigger():
                        return
                    if program.end == "short epochs" or program.end == "break" and step == 5:
                        break
            end_epoch(epoch)
            if program.end == "break" and step >= 5:
                break

    train()
    accelerator.log({"is logged": True})
    files = sorted(str(path) for path in Path("out").rglob("model.safetensors"))
    outcome = {"weights": net.state_dict(), "records": records.state_dict(), "files": files}
    outcome["log"] = Path("log").read_text() if accelerator.is_main_process else ""
    return outcome if accelerator.is_main_process else None


def with_steps(program: SimpleNamespace, elastic: Any) -> dict[str, Any] | None:
    net, data = Net(program), rows(16, is_ragged=False)
    optimizer, copier = torch.optim.SGD(net.parameters(), 0.3), Copier(program, net)
    copies: dict[str, Any] = {}

    def loss(model: Any, batch: Any) -> Any:
        return model(**batch)["loss"]

    if elastic:
        sizes = {"steps": 4, "global_batch_size": 4, "local_batch_size": 2, "shuffle": False}
        for step in elastic.steps(net, optimizer, data, loss, shard=program.shard, **sizes):
            die_once(program, step.step, step.is_main)
            copies = copier.read()
    else:
        for index, batch in enumerate(DataLoader(data, 2)):  # type: ignore[arg-type]
            (loss(net, batch) / 2).backward()
            if index % 2:
                optimizer.step()
                optimizer.zero_grad()
                copies = copier.read()
    return {"weights": net.state_dict(), "copies": copies}


def main(seed: int, is_elastic: bool) -> None:
    package = __import__("elastic") if is_elastic else None
    program = choose(seed)
    train = {"trainer": with_trainer, "loop": with_accelerator, "steps": with_steps}[program.kind]
    if outcome := train(program, package):
        torch.save(outcome, "outcome.pt")


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2] == "elastic")
