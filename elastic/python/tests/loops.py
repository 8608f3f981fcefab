"""Random Accelerate loops for two devices, as source code.

A loop runs under stock Accelerate with the argument `stock`, and saves its result in `outcome.pt`.
With the variable FAULTS, its main rank dies at some steps, and it stops its job at another.
"""

import random
import textwrap
from types import SimpleNamespace

EPOCHS = 3
CHOICES = {
    "form": ["module", "function", "class"],
    "accumulation": [1, 1, 2, 3],
    "rows": [24, 21, 17],
    "workers": [0, 0, 0, 1],
    # Without accumulation, a stock loop has no reason to ask for `sync_gradients`.
    "guards": [False, True],
    "first_epoch": [0, 1, 2],
    "optimizers": [1, 1, 2],
    "teacher": [None, "prepared", "prepared", "registered"],
    "average": ["lerp", "data", "assign"],
    "teacher_norm": [False, True],
    "second": [None, "zip", "generator", "catch"],
    "clip": [None, "declared", "accelerator", "accelerator", "torch", "value", "part"],
    "gradient": [None, "drop", "skip", "skip and continue", "scale", "read late"],
    "rate": [None, "prepared", "unprepared", "before backward", "before step"],
    "counter": ["increment", "copy"],
    "epoch_start": [None, "look", "teacher", "weights"],
    "reads": [False, True],
    "tokens": [False, False, True],
    "saves": [False, True],
    "nodes": [(1, 2), (2, 1), (2, 3), (3, 2)],
}
# No rank of a sharded job has a whole gradient, and its weights are read-only.
IF_SHARDED = {
    "clip": {"torch": "accelerator", "value": None, "part": "declared"},
    "gradient": {"scale": "drop", "read late": None},
    "epoch_start": {"weights": "teacher"},
}
# The commonest habits of the programs in state_survey.tsv, with their code for each place.
HABITS = {
    "flag": {
        "setup": "@has_penalty = False",
        "epoch_start": "if epoch == 1:\n    @has_penalty = True",
        "loss": "if @has_penalty:\n    loss = loss + output.square().mean() / 5",
    },
    "None at first": {
        "setup": "@baseline = None",
        "loss": "loss = loss / (1 + (@baseline or 0) / 9)",
        "step": "if @baseline is None:\n    @baseline = 1 / (1 + @step)",
    },
    "arguments": {
        "setup": "@args = argparse.Namespace(step=0, phase='warmup')",
        "loss": "loss = loss * (0.5 if @args.phase == 'warmup' else 1)",
        "step": "@args.step += 1\nif @args.step == 2:\n    @args.phase = 'decay'",
    },
    "meter": {
        "setup": "@meter = Meter()",
        "step": "@meter.update(loss.item())",
        "epoch_end": "@records.append([@meter.total, *@meter.recent])",
    },
    "history": {
        "setup": "@history = {'losses': []}",
        "step": "@history['losses'].append(loss.item())",
        "epoch_end": "@records.append(list(@history['losses']))",
    },
    "temperature": {
        "setup": "@net.temperature = 1.0",
        "loss": "loss = loss * @net.temperature",
        "step": "@accelerator.unwrap_model(@model).temperature *= 0.95",
    },
    "rate for each batch": {
        "batch_start": "for group in @optimizers[-1].param_groups:\n"
        "    group['lr'] = 0.1 / (1 + @step)",
    },
    "timer": {
        "setup": "@clock = time.time()\n@elapsed = 0.0",
        "batch_start": "waited = time.time() - @clock",
        "step": "@elapsed += time.time() - @clock",
        "batch_end": "@clock = time.time()",
    },
    "progress bar": {
        "setup": "@bar = tqdm(file=open('bar.log', 'a'), disable=not @accelerator.is_main_process)",
        "step": "@bar.update(1)",
        "batch_end": "logs = {'loss': loss.item()}\n@bar.set_postfix(**logs)",
    },
    "evaluation": {
        "epoch_start": "@model.train()",
        "epoch_end": "@model.eval()\nwith torch.no_grad():\n"
        "    scores = [@model(torch.ones(2, 4)).mean().item()]\n@records.append(scores)",
    },
    "report": {
        "epoch_end": "if @accelerator.is_main_process:\n    path = f'epoch-{epoch}.txt'\n"
        "    with open(path, 'w') as file:\n        print(@step, file=file)",
    },
}

PRELUDE = """
import argparse, collections, os, sys, time
from types import SimpleNamespace
import torch
IS_STOCK = sys.argv[1:] == ["stock"]
if not IS_STOCK:
    import elastic
import accelerate
from torch import nn
from torch.utils.data import DataLoader
from tqdm import tqdm

def make_net(seed, has_norm=False):
    torch.manual_seed(seed)
    layers = [nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 1)]
    return nn.Sequential(*layers, *[nn.BatchNorm1d(1, affine=False, eps=1.0)] * has_norm)

def loader_of(rows, seed, **options):
    data = torch.randn(rows, 5, generator=torch.Generator().manual_seed(seed))
    return DataLoader(data, 2, shuffle=True, **options)

def cycle(loader):
    while True:
        yield from loader

def tokens(batch):
    return int((batch[:, 0] > 0).sum()) + 1

def tokens_of_steps(accelerator, loader, epoch):
    loader.set_epoch(epoch)
    own = torch.tensor([tokens(batch) for batch in loader])
    loader.set_epoch(epoch)
    totals = accelerator.reduce(own).split(accelerator.gradient_accumulation_steps)
    return iter([int(step.sum()) for step in totals for _ in step])

def place(accelerator, loader):
    '''A number that depends on what the accelerator says of this iteration.'''
    for name in dir(accelerate.Accelerator):
        if isinstance(getattr(accelerate.Accelerator, name), property) and name != "num_processes":
            try:
                getattr(accelerator, name)
            except (AttributeError, RuntimeError, TypeError):
                pass
    ends = accelerator.gradient_state.end_of_dataloader + 2 * loader.end_of_dataloader
    flags = accelerator.sync_gradients + 2 * bool(accelerator.optimizer_step_was_skipped)
    return flags + 4 * ends + 0.5 * accelerator.step + 0.1 * len(loader) * accelerator.num_processes

class Meter:
    def __init__(self):
        self.total = 0.0
        self.recent = collections.deque(maxlen=3)

    def update(self, value):
        self.total += value
        self.recent.append(value)

class Records(list):
    def state_dict(self):
        return {"lines": list(self)}

    def load_state_dict(self, state):
        self[:] = state["lines"]

def disturb(accelerator, step):
    faults = eval(os.getenv("FAULTS", "{}"))
    if step in faults and accelerator.is_main_process and not os.path.exists(f"fault-{step}"):
        os.mkdir(f"fault-{step}")
        if faults[step] == "kill":
            os.kill(os.getpid(), 9)
        # elastic would take a `subprocess` for a part of the loop's own set-up, and warn.
        assert os.system('"$PROGRAM" stop') == 0
    if any(kind == "stop" and at <= step for at, kind in faults.items()):
        time.sleep(0.3)
"""


def choose(seed: int, shard: bool) -> SimpleNamespace:
    rng = random.Random(seed)
    chosen = {name: rng.choice(values) for name, values in CHOICES.items()}
    for name, replacements in IF_SHARDED.items() if shard else ():
        chosen[name] = replacements.get(chosen[name], chosen[name])
    chosen["guards"] |= chosen["accumulation"] > 1
    steps = EPOCHS * -(-chosen["rows"] // (4 * chosen["accumulation"]))
    stop = rng.randrange(2, steps - 2)
    faults = [{rng.randrange(1, stop): "kill", stop: "stop"}, {rng.randrange(stop, steps): "kill"}]
    habits = [name for name in HABITS if rng.random() < 0.4]
    if chosen["rate"] and "rate for each batch" in habits:
        habits.remove("rate for each batch")
    return SimpleNamespace(**chosen, shard=shard, faults=faults, habits=habits)


def habits_at(place: str, program: SimpleNamespace) -> list[str]:
    return [HABITS[name][place] for name in program.habits if place in HABITS[name]]


def indent(*parts: str) -> str:
    return textwrap.indent("\n".join(filter(None, parts)) or "pass", "    ")


def when(condition: str, *parts: str) -> str:
    return f"if {condition}:\n{indent(*parts)}" if any(parts) else ""


def setup(program: SimpleNamespace) -> str:
    own = f"devices=2, shard={program.shard}" if program.shard else "devices=2"
    own += ", max_norm=0.3" if program.clip == "declared" else ""
    own += ", count_items=tokens" if program.tokens else ""
    parts = "[net_[:2], net_[2:]]" if program.optimizers == 2 else "[net_]"
    lines = [
        "order = accelerate.DataLoaderConfiguration(use_seedable_sampler=True, data_seed=1)",
        f"options = dict(gradient_accumulation_steps={program.accumulation}, cpu=True)",
        f"options.update({{}} if IS_STOCK else dict({own}), dataloader_config=order)",
        "@accelerator = (accelerate if IS_STOCK else elastic).Accelerator(**options)",
        "net_ = make_net(0)",
        f"plain = [torch.optim.SGD(part.parameters(), 0.1, momentum=0.5) for part in {parts}]",
        f"data = loader_of({program.rows}, 1, num_workers={program.workers})",
        "@model, @loader, *@optimizers = @accelerator.prepare(net_, data, *plain)",
        "@net, @records = net_, Records()",
        "@accelerator.register_for_checkpointing(@records)",
        "@step, @best = 0, 1e9",
    ]
    if program.teacher:
        teacher = f"make_net(1, {program.teacher_norm and program.teacher == 'prepared'})"
        lines.append(f"@teacher = {teacher}.requires_grad_(False)")
        # On CPUs, Accelerate would also wrap a frozen model in DDP, which refuses that.
        prepare = "prepare_model(@teacher, evaluation_mode=IS_STOCK)"
        register = "register_for_checkpointing(@teacher)"
        lines.append(f"@accelerator.{prepare if program.teacher == 'prepared' else register}")
    if program.second:
        rows = 30 if program.second == "zip" else 10
        lines.append(f"@second = @accelerator.prepare(loader_of({rows}, 2))")
        # Accelerate would end its steps with this loader, instead of with the training loader.
        lines.append("if IS_STOCK:\n    @second.begin = @second.end = @second.reset")
        lines.append(f"@others = {'cycle' if program.second == 'generator' else 'iter'}(@second)")
    if program.rate in ("prepared", "unprepared"):
        lines.append("@schedule = torch.optim.lr_scheduler.ExponentialLR(plain[0], 0.95)")
        lines += ["@schedule = @accelerator.prepare(@schedule)"] * (program.rate == "prepared")
    return "\n".join(lines + habits_at("setup", program))


def forward(program: SimpleNamespace, late: str) -> str:
    lines = [
        "x = batch[:, :4]",
        "output = @model(x)",
        "loss = (output - batch[:, 4:]).square().mean()",
    ]
    lines.append("loss = loss + min(1, @step / 7) * output.mean() / 9")
    if program.teacher:
        lines.append("loss = loss + (output - @teacher(x)).square().mean()")
    draws = {
        "generator": "other = next(@others)",
        "catch": "try:\n    other = next(@others)\nexcept StopIteration:\n"
        "    @others = iter(@second)\n    other = next(@others)",
    }
    if program.second:
        term = "loss = loss + (output * other[:, :1]).mean()"
        lines.append(when(late, draws.get(program.second, ""), term))
    lines += habits_at("loss", program)
    if program.reads:
        lines.append("loss = loss * (1 + (at_top + 2 * place(@accelerator, @loader)) / 99)")
    if program.tokens:
        lines.append("count = next(counts) if IS_STOCK else @accelerator.num_items_in_batch")
        lines.append(f"loss = loss * tokens(batch) / count * {2 * program.accumulation}")
    return "\n".join(filter(None, lines))


def before_step(program: SimpleNamespace, late: str) -> list[str]:
    clips = {
        "accelerator": "norm = float(@accelerator.clip_grad_norm_(@model.parameters(), 0.3))",
        "part": "norm = float(@accelerator.clip_grad_norm_(@net[2].parameters(), 0.1, 1))",
        "torch": "norm = nn.utils.clip_grad_norm_(@model.parameters(), 0.3)",
        "value": "@accelerator.clip_grad_value_(@model.parameters(), 0.1)",
    }
    clear = "for optimizer in @optimizers:\n    optimizer.zero_grad()"
    changes = {
        "drop": "for parameter in @net[4].parameters():\n    parameter.grad = None",
        "scale": "@net[0].weight.grad.data.mul_(2)\n@net[2].bias.grad = @net[2].bias.grad / 2",
        "skip": when("@step % 2", clear),
        "skip and continue": when("@step % 2", clear, "@step += 1", "continue"),
    }
    return [
        clips.get(program.clip.replace("declared", "accelerator") if program.clip else "", ""),
        when(late, changes.get(program.gradient, "")),
        when(late, "@optimizers[0].param_groups[0]['lr'] *= 0.9") * (program.rate == "before step"),
    ]


def after_step(program: SimpleNamespace, late: str) -> list[str]:
    pairs = "for mean, weight in zip(@teacher.parameters(), @net.parameters()):\n    "
    averages = {
        "lerp": "mean.lerp_(weight.detach(), 0.1)",
        "data": "mean.data.mul_(0.9).add_(weight.data, alpha=0.1)",
        "assign": "mean.data = 0.9 * mean.data + 0.1 * weight.data",
    }
    # A step that continues early leaves a gap between the two counts.
    copies = program.counter == "copy" and program.gradient != "skip and continue"
    reads = "place(@accelerator, @loader)" if program.reads else "0"
    rate = "@optimizers[0].param_groups[0]['lr']"
    return [
        "@step = @step + 1 if IS_STOCK else @accelerator.completed_steps"
        if copies
        else "@step += 1",
        "total += loss.detach()",
        *habits_at("step", program),
        f"@records.append([epoch, @step, loss.item(), float(norm), {rate}, {reads}])",
        when(late, pairs + averages[program.average]) if program.teacher else "",
        when(late, "@schedule.step()") * (program.rate == "unprepared"),
        when("@step % 3 == 0", "@accelerator.save_state('state')") * program.saves,
    ]


def one_epoch(program: SimpleNamespace) -> str:
    late = f"epoch >= {program.first_epoch}"
    flag = "@accelerator.sync_gradients"

    def guarded(*parts: str) -> str:
        return when(flag, *parts) if program.guards else "\n".join(filter(None, parts))

    rate = "@optimizers[0].param_groups[0]['lr'] *= 0.9"
    inside = [
        guarded(when(late, rate)) * (program.rate == "before backward"),
        forward(program, late),
        "@accelerator.backward(loss)",
        "norm = 0.0",
        guarded(*before_step(program, late)),
        "for optimizer in @optimizers:\n    optimizer.step()",
        guarded("@net[0].weight.grad.norm()") * (program.gradient == "read late"),
        "@schedule.step()" * (program.rate == "prepared"),
        "for optimizer in @optimizers:\n    optimizer.zero_grad()",
    ]
    top = ["at_top = place(@accelerator, @loader)"] * program.reads
    body = [
        "\n".join(top + habits_at("batch_start", program)),
        f"with @accelerator.accumulate(@model):\n{indent(*inside)}",
        guarded(*after_step(program, late)),
        *habits_at("batch_end", program),
    ]
    starts = {
        "teacher": "@teacher[0].load_state_dict(@net[0].state_dict())" * bool(program.teacher),
        "weights": "@net[0].weight.data.mul_(0.9)",
        "look": "next(iter(@loader))\n@loader.set_epoch(epoch)\n"
        "@optimizers[-1].param_groups[0]['momentum'] *= 0.9",
    }
    zipped = program.second == "zip"
    header = "for batch, other in zip(@loader, @second):" if zipped else "for batch in @loader:"
    disturb = when(
        f"{flag} and not IS_STOCK", "disturb(@accelerator, @accelerator.completed_steps)"
    )
    body[1] = body[1].replace("norm = 0.0", "norm = 0.0\n" + indent(disturb) * is_early(program))
    return "\n".join(
        [
            *habits_at("epoch_start", program),
            when(late, starts.get(program.epoch_start, "")),
            "counts = IS_STOCK and tokens_of_steps(@accelerator, @loader, epoch)" * program.tokens,
            "total = 0",
            f"{header}\n{indent(*body, '' if is_early(program) else disturb)}",
            "@best = min(@best, float(total))",
            "@records.append([epoch, float(total), @best])",
            *habits_at("epoch_end", program),
        ]
    )


def is_early(program: SimpleNamespace) -> bool:
    """Whether the faults come before `optimizer.step()`, which some steps do not reach."""
    return bool(program.gradient == "skip and continue")


def source(program: SimpleNamespace) -> str:
    epochs = f"for epoch in range({EPOCHS}) if IS_STOCK else @accelerator.epochs({EPOCHS}):"
    teacher = "dict(@teacher.named_parameters())" if program.teacher else "{}"
    parts = f"weights=@net.state_dict(), teacher={teacher}, records=list(@records), step=@step"
    end = when("@accelerator.is_main_process", f"torch.save(dict({parts}), 'outcome.pt')")
    if program.form == "class":
        methods = [
            f"def __init__(self):\n{indent(setup(program))}",
            f"def one_epoch(self, epoch):\n{indent(one_epoch(program))}",
            f"def train(self):\n{indent(epochs, indent('self.one_epoch(epoch)'), end)}",
        ]
        text = f"class Training:\n{indent(*methods)}\nTraining().train()".replace("@", "self.")
    else:
        text = "\n".join([setup(program), epochs, indent(one_epoch(program)), end]).replace("@", "")
        text = f"def main():\n{indent(text)}\nmain()" if program.form == "function" else text
    return f"{PRELUDE}\n{text}\n"
