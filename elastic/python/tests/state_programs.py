"""A training program for each front end, with places for more code.

With the argument `stock`, a program runs under Accelerate, the stock trainer, or as a plain loop.
A line `@place` stands for the code of that place, where `now` is the number of finished steps.
If the place is in a callback, `@place_scope` declares the outer variables that it assigns.
"""

import re
import textwrap

PROGRAM = """
import argparse, collections, dataclasses, functools, itertools, logging, math, multiprocessing
import pathlib, random, time, types
import numpy as np
from state_parts import *
if not IS_STOCK:
    import elastic
@module

class Training:
    def run(self):
        @globals
        class Collator:
            def __call__(collator, rows):
                @collate_scope
                now = STEPS_PER_EPOCH * (rows[0]["step"] + 1)
                @collate
                return torch.utils.data.default_collate(rows)
        collator = Collator()
        net = Net()
        optimizer = torch.optim.AdamW(net.parameters(), 0.01, eps=1e-3)
        @front_end
        values = {}
        @end
        save_outcome(net, values)

Training().run()
"""

ACCELERATOR = """
import accelerate
options = {} if IS_STOCK else dict(devices=2, shard=SHARD)
options.update(cpu=True, gradient_accumulation_steps=ACCUMULATION)
accelerator = (accelerate if IS_STOCK else elastic).Accelerator(**options)
dataset = Rows(STEPS_PER_EPOCH)
loader = torch.utils.data.DataLoader(
    dataset, 2 // ACCUMULATION, collate_fn=collator, num_workers=WORKERS
)
@setup
if accelerator.is_main_process:
    @main_setup
model, optimizer, loader = accelerator.prepare(net, optimizer, loader)
now = 0
for epoch in range(EPOCHS) if IS_STOCK else accelerator.epochs(EPOCHS):
    now = epoch * STEPS_PER_EPOCH
    @epoch_start
    for batch in loader:
        @before_batch
        with accelerator.accumulate(model):
            @batch
            loss = model(batch["x"])
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        @after_batch
        if accelerator.sync_gradients:
            now = now + 1 if IS_STOCK else accelerator.completed_steps
            @step
            if accelerator.is_main_process:
                @main
            disturb(now, accelerator.is_main_process)
    @epoch_end
"""

OWN_LOSS = """
dataset = Rows(STEPS)
def compute_loss(model, batch):
    @batch_scope
    now = int(batch["step"][0])
    @batch
    return model(batch["x"])
def plain_steps():
    for index, batch in enumerate(torch.utils.data.DataLoader(dataset, 2, collate_fn=collator)):
        (compute_loss(net, batch) / 2).backward()
        if index % 2:
            optimizer.step()
            optimizer.zero_grad()
            yield types.SimpleNamespace(step=index // 2 + 1, is_main=True)
arguments = net, optimizer, dataset, compute_loss
options = dict(steps=STEPS, global_batch_size=GLOBAL_BATCH, local_batch_size=2, shuffle=False)
options.update(collate_fn=collator, shard=SHARD, seed=0)
@setup
"""

STEPS = """
for step in plain_steps() if IS_STOCK else elastic.steps(*arguments, **options):
    now = step.step
    @step
    if step.is_main:
        @main
    disturb(now, step.is_main)
"""

FIT = """
def after_update(now):
    @step_scope
    @step
    disturb(now, False)
def on_step(info):
    @main_scope
    now = info.step
    @main
    disturb(now, True)
if IS_STOCK:
    for info in plain_steps():
        after_update(info.step)
        on_step(info)
else:
    elastic.fit(*arguments, **options, after_update=after_update, on_step=on_step)
"""

HF = """
import transformers
class Callback(transformers.TrainerCallback):
    def on_epoch_begin(callback, args, state, control, **rest):
        @epoch_start_scope
        now = state.global_step
        @epoch_start
    def on_step_end(callback, args, state, control, **rest):
        @step_scope
        @main_scope
        now = state.global_step
        @step
        if state.is_world_process_zero:
            @main
        disturb(now, state.is_world_process_zero)
    def on_epoch_end(callback, args, state, control, **rest):
        @epoch_end_scope
        now = state.global_step
        @epoch_end
class Trainer(transformers.Trainer):
    def compute_loss(trainer, model, batch, **rest):
        @batch_scope
        now = trainer.state.global_step
        @batch
        return model(batch["x"])
dataset = Rows(STEPS_PER_EPOCH)
callback = Callback()
arguments = transformers.TrainingArguments(
    "out", num_train_epochs=EPOCHS, per_device_train_batch_size=2 // ACCUMULATION,
    gradient_accumulation_steps=ACCUMULATION, dataloader_num_workers=WORKERS, use_cpu=True,
    remove_unused_columns=False, save_strategy="no", disable_tqdm=True,
)
trainer = (Trainer if IS_STOCK else elastic.hf(Trainer, devices=2, shard=SHARD))(
    net, arguments, collator, dataset, callbacks=[callback], optimizers=(optimizer, None)
)
@setup
if trainer.is_world_process_zero():
    @main_setup
trainer.train()
"""

FRONT_ENDS = {
    "accelerator": ACCELERATOR,
    "steps": OWN_LOSS + STEPS,
    "fit": OWN_LOSS + FIT,
    "hf": HF,
}

# What changes in the surveyed programs without affecting their results.
HARMLESS = {
    "module": """
from tqdm import tqdm
logger = logging.getLogger("training")
logger.addHandler(logging.FileHandler("training.log"))
logger.setLevel(logging.INFO)
ROOTS = {}

@functools.lru_cache
def ramp(length):
    return torch.arange(length)
""",
    "batch_scope": "nonlocal offset",
    "step_scope": "nonlocal clock, elapsed",
    "setup": """
bar = tqdm(total=STEPS, file=open("bar.log", "a"))
log_file = open("lines.log", "a")
clock = batch_clock = time.time()
elapsed = 0.0
step_time = Meter()
settings = argparse.Namespace(noise=0.1)
offset = torch.zeros(4)
last_loss = None
net.mask = None
""",
    "main_setup": "os.makedirs('samples', exist_ok=True)",
    "epoch_start": """
net.train()
self.epoch_began = time.monotonic()
epoch_bar = tqdm(total=STEPS_PER_EPOCH, disable=True)
""",
    "before_batch": """
waited = time.time() - batch_clock
for group in optimizer.param_groups:
    group["lr"] = 0.01 / (1 + now)
""",
    "batch": """
if net.mask is None:
    net.mask = torch.ones(4)
offset = offset.to(batch["x"].device)
pieces = [batch["x"] * net.mask, offset, ramp(4) / 9]
batch = {"x": sum(pieces)}
""",
    "after_batch": """
last_loss = loss.item()
logs = {"loss": last_loss, "waited": waited}
bar.set_postfix(**logs)
batch_clock = time.time()
""",
    "step": """
step_time.update(time.time() - clock)
elapsed += time.time() - clock
clock = time.time()
bar.update(1)
message = f"step {now}: {ROOTS.setdefault(now % 4, math.sqrt(now % 4))}"
logger.info(message)
noise = settings.noise
settings.noise = 0.0
generator = torch.Generator().manual_seed(now)
samples = [torch.rand(2, generator=generator) + settings.noise for _ in range(2)]
settings.noise = noise
""",
    "main": """
print(now, elapsed, file=log_file, flush=True)
path = pathlib.Path(f"sample-{now}.txt")
with path.open("w") as file:
    file.write(str(step_time.total))
""",
    "epoch_end": """
unwrapped = net
unwrapped.eval()
scores = []
with torch.no_grad():
    scores.append(unwrapped(torch.ones(1, 4)))
scores = torch.stack(scores)
logger.info("%s after %s s", scores.mean(), time.monotonic() - self.epoch_began)
""",
}


def fill(template: str, code: dict[str, str]) -> str:
    def indented(match: re.Match[str]) -> str:
        return textwrap.indent(code.get(match[2], "").strip() or "pass", match[1])

    return re.sub(r"^( *)@(\w+)$", indented, template, flags=re.MULTILINE)


def source(
    front_end: str, code: dict[str, str], shard: bool, accumulation: int = 2, workers: int = 0
) -> str:
    constants = f"SHARD = {shard}\nACCUMULATION = {accumulation}\nWORKERS = {workers}"
    return constants + fill(PROGRAM, code | {"front_end": fill(FRONT_ENDS[front_end], code)})
