"""A module or tensor that training updates is saved whatever its size, or the job ends."""

import re
import shutil
from pathlib import Path

import pytest
import state_programs
import torch
from harness import ELASTIC, PYTHON, ROOT, Process, run
from test_loops import STOPPED, warnings_in
from test_slots import start, train
from test_state import outcomes

LAYERS = "torch.nn.Sequential(*(torch.nn.Linear({0}, {0}) for _ in range({1})))"
# A value, its update, and its tensors.
KINDS = {
    "tensor": ("torch.zeros(100_000)", "x.data += 1", "[x]"),
    "replaced": ("torch.zeros(100_000)", "x = x + 1", "[x]"),
    "module": (LAYERS.format(300, 1), "for p in x.parameters(): p.data += 1", "x.parameters()"),
    "large_module": (
        LAYERS.format(1500, 2),
        "for p in x.parameters(): p.data = p.data + 1",
        "x.parameters()",
    ),
    "small_tensors": (
        LAYERS.format(200, 60),
        "for p in x.parameters(): p.data += 1",
        "x.parameters()",
    ),
    "list": ("[torch.zeros(300) for _ in range(300)]", "for p in x: p += 1", "x"),
    "dict": (
        "{str(at): torch.zeros(300) for at in range(300)}",
        "for key in x: x[key] = x[key] + 1",
        "x.values()",
    ),
    "best": ("None", "x = {'weight': torch.rand(100_000)}", "x.values()"),
    "array": ("numpy.zeros(100_000)", "x += 1", "[torch.from_numpy(x)]"),
    "replaced_array": ("numpy.zeros(100_000)", "x = x + 1", "[torch.from_numpy(x)]"),
}


def send(sender, receiver):
    from elastic._state.tracker import SLOTS

    sender.state.parts[SLOTS], receiver.state.parts[SLOTS] = sender, receiver
    skeleton, _ = sender.state.export()
    for entry in receiver.state.begin_load(skeleton):
        receiver.state.tensors[entry.name].copy_(sender.state.tensors[entry.name])
    receiver.state.end_load(3)


@pytest.mark.parametrize(("value", "update", "tensors"), KINDS.values(), ids=KINDS)
def test_a_second_process_gets_the_values(value, update, tensors, monkeypatch):
    first, sender = train(f"x = {value}", [update] * 3, monkeypatch)
    second, receiver = start(f"x = {value}", monkeypatch)
    send(sender, receiver)
    pairs = zip(eval(tensors, vars(first)), eval(tensors, vars(second)), strict=True)
    assert all(torch.equal(*pair) for pair in pairs) and not sender.reports.named
    # The ranks of a job must list the same tensors.
    for script, tracker in ((first, sender), (second, receiver)):
        exec(update, vars(script))
        tracker.record()
    assert sender.state.export()[1] == receiver.state.export()[1]


@pytest.mark.parametrize(
    ("steps", "is_saved"),
    [
        (["x = model.weight.detach().clone()"], True),
        (["x = [p.detach().clone() for p in model.parameters()]"], True),
        (["x = torch.rand(100_000)", "x += 1"], True),
        (["x = numpy.ones(100_000)", "x += 1"], True),
        (["x = torch.rand(100_000)"] * 2, False),
    ],
)
def test_a_late_tensor_is_saved_unless_it_may_be_a_sample(steps, is_saved, monkeypatch):
    setup = "x = None; model = torch.nn.Linear(300, 300)"
    first, sender = start(setup, monkeypatch)
    sender.weights.step = 5
    for step in steps:
        exec(step, vars(first))
        sender.record()
    second, receiver = start(setup, monkeypatch)
    send(sender, receiver)
    assert (type(second.x) is type(first.x)) == is_saved
    assert not is_saved or (second.x[0] == first.x[0]).all()


def test_ranks_agree_on_an_array_s_updates_whenever_they_compare_checksums(monkeypatch):
    script, tracker = train("x = numpy.zeros(100_000)", ["x[0] = 1"], monkeypatch)
    tracker.begin_step()
    script.x[999] = 1
    assert tracker.record() and not tracker.weights.recent()


@pytest.mark.parametrize(
    ("setup", "step"),
    [
        ("x = []", "x.append(torch.ones(100_000))"),
        ("x = torch.ones(100_000)", "x = torch.cat([x, x])"),
        (f"x = {LAYERS.format(1500, 2)}", "x.eval()"),
    ],
)
def test_a_log_and_a_teacher_add_no_tensors(setup, step, monkeypatch):
    _, tracker = train(setup, [step] * 2, monkeypatch)
    assert "tensors" not in tracker.state_dict()


SCRIPT = """
import copy, sys, torch, elastic
model = torch.nn.Linear(300, 300)
ema, best = copy.deepcopy(model).requires_grad_(False), None
for step in elastic.steps(
    model, torch.optim.SGD(model.parameters(), 0.1), torch.ones(4, 300),
    lambda model, x: model(x).mean(), steps=int(sys.argv[1]), global_batch_size=2,
    local_batch_size=1,
):
    {body}
print("result", ema.weight.sum().item(), best is None)
"""
UPDATE = "ema.weight.lerp_(model.weight.detach(), 0.5)"


def result(output):
    return re.search("result .*", output)[0]


def test_a_stored_job_has_its_averages():
    """The fixture has 2 steps, which add to a tensor and a module. Never record it again."""
    shutil.unpack_archive(ROOT / "chaos-tests/released/steps-large.tar.gz")
    output = run(1, "train.py", "--", 3).finish()
    assert "restored the script's variables: ema, wide" in output and not warnings_in(output)
    assert result(output) == "result 3.0 6.0 3"


@pytest.mark.parametrize(
    ("body", "name"),
    [
        (f"if step.is_main: {UPDATE}", "ema.weight"),
        ("best = best or copy.deepcopy(model)", "best"),
        ("ema.weight.data[99, 99] += 1", "ema.weight"),
    ],
)
def test_campaign_what_cannot_be_saved_ends_the_job_and_per_process_lets_it_train(body, name):
    script = SCRIPT.format(body=body)
    Path("train.py").write_text(script)
    Process(PYTHON, "train.py", 3).finish()
    job = ["--min-nodes=2", "--metrics.log_freq=1", "train.py", "--", 9]
    output = run(2, *job).finish(3)
    assert re.search(f"training changes {name}, .*state=.*per_process", output), output
    assert not re.search(r"(?m)^step +3/", output)
    Path("train.py").write_text(
        script.replace("for step", "elastic.per_process('ema', 'best')\nfor step")
    )
    run(2, "--fresh", *job).finish()


STOPS_IN_ITS_BODY = """
import copy, os, time, torch, elastic
torch.manual_seed(0)
model = torch.nn.Linear(300, 300)
ema = copy.deepcopy(model).requires_grad_(False)
IS_FIRST_RUN = not os.path.exists("stopped")
swaps, stop = map(int, os.environ["SWAPS_AND_STOP"].split())

def swap():
    before = model.weight.detach().clone()
    model.weight.data.copy_(ema.weight)
    ema.weight.copy_(before)

def score(item):
    if step.step == stop and not os.path.exists("stopped"):
        open("stopped", "w").close()
        os.system('"$PROGRAM" stop')
    # A stop lets a short body end.
    if step.step == stop and IS_FIRST_RUN:
        time.sleep(0.5)

for step in elastic.steps(
    model, torch.optim.SGD(model.parameters(), 0.1), torch.ones(4, 300),
    lambda model, x: model(x).square().mean(), steps=5, global_batch_size=2, local_batch_size=1,
):
    ema.weight.lerp_(model.weight.detach(), 0.5)
    step.step == 1 and step.save()
    is_swapped = swaps and step.step > 1
    is_swapped and swap()
    step.map(score, range(400))
    is_swapped and swap()
print("result", ema.weight.sum().item(), model.weight.sum().item())
"""


def stopped_in_a_body(swaps, stop):
    """Returns the result of a quiet run, and a function that resumes the stopped job."""
    Path("train.py").write_text(STOPS_IN_ITS_BODY)
    quiet = result(Process(PYTHON, "train.py", SWAPS_AND_STOP=f"{swaps} 0").finish())
    env = {"SWAPS_AND_STOP": f"{swaps} {stop}", "PROGRAM": str(ELASTIC)}

    def resume(*flags):
        return run(1, *flags, "train.py", **env)

    resume().finish(STOPPED)
    return quiet, resume


@pytest.mark.parametrize("swaps", [0, 1])
def test_campaign_a_stop_in_an_evaluation_repeats_no_update(swaps):
    quiet, resume = stopped_in_a_body(swaps, 3)
    output = resume().finish()
    assert "from step 3" in output and result(output) == quiet


def test_campaign_swapped_weights_are_not_saved():
    """The weights have no copy yet when a body first changes them."""
    quiet, resume = stopped_in_a_body(1, 2)
    output = resume().finish()
    assert "from step 1" in output and result(output) == quiet


AVERAGES = {
    "setup": f"""
torch.manual_seed(0)
self.wide = {LAYERS.format(1500, 2)}.requires_grad_(False)
self.wide.updates = 0
self.shadow = [torch.zeros(300) for _ in range(300)]
self.late = torch.zeros(100_000)
""",
    "step": """
self.wide.updates += 1
for average in [*self.wide.parameters(), *self.shadow, *[self.late] * (now > 2)]:
    average.data.lerp_(torch.ones(()), 0.1)
""",
    "end": """
for name, one in dict(wide=self.wide[1].weight, shadow=self.shadow[7], late=self.late).items():
    values[name] = repr(one.sum().item())
values["updates"] = self.wide.updates
""",
}


@pytest.mark.parametrize(
    "front_end", ["steps", "fit", "hf", "accelerator", "accelerator-unguarded"]
)
def test_campaign_averages_are_those_of_the_stock_tool_through_faults(front_end):
    front_end, _, is_unguarded = front_end.partition("-")
    code = dict(AVERAGES)
    if is_unguarded:
        code["after_batch"] = code.pop("step")
    program = state_programs.source(front_end, code, False, accumulation=1 if is_unguarded else 2)
    stock, quiet, job = outcomes(front_end, {"train.py": program})
    assert stock.values == quiet.values == job.values
    assert not job.warnings


TRAINER = """
import elastic, torch, transformers
class Trainer(transformers.Trainer):
    def compute_loss(self, model, inputs, **options):
        self.log({"part": inputs["labels"].item()})
        return super().compute_loss(model, inputs, **options)
sizes = dict(hidden_size=4, intermediate_size=4, num_hidden_layers=1, num_attention_heads=1)
config = transformers.BertConfig(vocab_size=4, num_labels=4, **sizes)
arguments = transformers.TrainingArguments(
    "out", max_steps=2, per_device_train_batch_size=1, gradient_accumulation_steps=4, use_cpu=True
)
rows = [dict(input_ids=[label], labels=label) for label in range(4)]
model = transformers.BertForSequenceClassification(config)
trainer = elastic.hf(Trainer, devices=1)(model, arguments, train_dataset=rows)
trainer.train()
print("result", sorted(one["part"] for one in trainer.state.log_history if "part" in one))
"""


def test_campaign_a_classifier_logs_the_micro_batches_of_all_ranks_without_a_warning():
    Path("train.py").write_text(TRAINER)
    output = run(2, "--min-nodes=2", "train.py").finish()
    assert result(output) == "result [0, 0, 1, 1, 2, 2, 3, 3]"
    assert not [one for one in warnings_in(output) if "differ slightly" not in one]


def test_campaign_a_loss_with_hidden_state_is_refused_unless_results_may_vary():
    script = SCRIPT.format(body="pass").replace("model(x).mean()", "model(x).mean() * next(calls)")
    Path("train.py").write_text(f"calls = iter(range(1000)){script}")
    assert "--elastic.reduction=fast" in run(1, "train.py", "--", 2).finish(2)
    assert "hidden state" in run(1, "--elastic.reduction=fast", "train.py", "--", 2).finish()
