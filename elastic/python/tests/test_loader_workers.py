"""Loader workers see the script's edits of a large dataset, at the latest in the next epoch."""

import os
import sys
import types
from pathlib import Path

import pytest
import torch
from harness import run, weights
from test_loops import warnings_in
from torch import nn
from torch.utils.data import DataLoader

PRELUDE = """
import array, collections, dataclasses, pathlib, types, numpy, pandas, torch
N, AT = 20_000, 10_100

@dataclasses.dataclass(slots=True)
class Slotted:
    label: int
    text: str

def text(at):
    return f"record {at} " * 8

class Records:
    def __len__(self):
        return 4
    def __getitem__(self, _):
        return int(read(self.rows)), os.getpid()
import os
"""
# How to make a container, and the place in its middle that an edit changes.
CONTAINERS = {
    "dicts": ("[{'label': 0, 'text': text(i)} for i in range(N)]", "rows[AT]['label']"),
    "numbers": ("[0] * 1_000_000", "rows[700_001]"),
    "dict": ("{text(i): 0 for i in range(N)}", "rows[text(AT)]"),
    "deque": ("collections.deque([0] * 1_000_000)", "rows[700_001]"),
    "long_rows": ("[[0] * 2000 for _ in range(300)]", "rows[201][1000]"),
    "slots": ("[Slotted(0, text(i)) for i in range(N)]", "rows[AT].label"),
    "namespaces": ("[types.SimpleNamespace(label=0) for _ in range(N)]", "rows[AT].label"),
    "tensors": ("[torch.zeros(2, dtype=torch.bfloat16) for _ in range(N)]", "rows[AT].data[1]"),
    "arrays": (
        "[numpy.zeros(2) if i else numpy.ones((9, 5))[:0, 0] for i in range(N)]",
        "rows[AT][1]",
    ),
    "windows": ("torch.zeros(100_000).unfold(0, 8, 1)", "rows.data[99_992, 7]"),
    "reversed": ("numpy.zeros(40_000_000, 'f4')[::-1]", "rows[12_345_678]"),
    "array_module": ("array.array('q', [0] * N)", "rows[AT]"),
    "frame": ("pandas.DataFrame({'label': 0, 'text': [*map(text, range(N))]})", "rows.iloc[AT, 0]"),
    "frame_of_lists": ("pandas.DataFrame({'ids': [[0] for _ in range(N)]})", "rows.ids[AT][0]"),
}
HUGE_CONTAINERS = {
    "tensor": ("torch.zeros(2, 20_000_000)", "rows.data[1, 12_345_678]"),
    "strided_array": ("numpy.zeros((2, 20_000_000))[:, ::2]", "rows[1, 1_234_567]"),
}


def records(monkeypatch, make, place):
    """A dataset of a script's own class, and a function that adds 1 to what it gives."""
    script = types.ModuleType("script")
    script.__file__ = os.path.abspath("script.py")
    monkeypatch.setitem(sys.modules, "script", script)
    code = f"def read(rows): return {place}\ndef edit(rows): {place} += 1\nrows = {make}"
    exec(PRELUDE + code, vars(script))
    data = script.Records()
    data.rows = script.rows
    return data, lambda: script.edit(data.rows)


def seen_by_fit(data, after_step, **options):
    """For each step, the values that its samples had, and whether loader workers made them."""
    import elastic

    seen, last = [], []

    def loss(model, batch):
        last[:] = [batch[0].tolist(), os.getpid() not in batch[1]]
        return model(torch.ones(1)).sum()

    def after_update(step):
        seen.append(tuple(last))
        after_step(step)

    model = nn.Linear(1, 1)
    options |= {"global_batch_size": 2, "local_batch_size": 2, "after_update": after_update}
    elastic.fit(model, torch.optim.SGD(model.parameters()), data, loss, num_workers=1, **options)
    return seen


def check_edit(monkeypatch, make, place):
    data, edit = records(monkeypatch, make, place)
    seen = seen_by_fit(data, lambda step: step == 6 and edit(), epochs=4)
    assert seen == [([0, 0], True)] * 6 + [([1, 1], False)] * 2


@pytest.mark.parametrize("kind", ["dicts", "slots", "tensors", "frame"])
def test_the_next_epoch_sees_an_edit_in_the_middle(kind, monkeypatch):
    check_edit(monkeypatch, *CONTAINERS[kind])


def test_campaign_the_next_epoch_sees_an_edit_of_every_kind_of_container(monkeypatch):
    for make, place in (CONTAINERS | HUGE_CONTAINERS).values():
        check_edit(monkeypatch, make, place)


def test_a_step_that_spans_two_epochs_sees_the_edit(monkeypatch):
    data, edit = records(monkeypatch, *CONTAINERS["dicts"])
    type(data).__len__ = lambda _: 5
    seen = seen_by_fit(data, lambda step: step == 2 and edit(), steps=3)
    assert [values for values, _ in seen] == [[0, 0], [0, 0], [1, 1]]


def test_a_container_is_read_once_in_an_epoch_and_a_replacement_keeps_the_workers(monkeypatch):
    from elastic._state.contents import Contents

    data, edit = records(monkeypatch, *CONTAINERS["dicts"])
    type(data).__len__ = lambda _: 8
    reads, read = [0], Contents.read

    def counting(contents, value, holders):
        reads[-1] += value is data.rows
        return read(contents, value, holders)

    def after_step(step):
        reads.append(0)
        if step == 5:
            data.rows = [row | {"label": 7} for row in data.rows]
        elif step == 10:
            edit()

    monkeypatch.setattr(Contents, "read", counting)
    seen = seen_by_fit(data, after_step, epochs=4)
    assert reads[:13] == [2, 0, 0, 0, 1, 1, 0, 0, 1, 0, 0, 0, 1] and not any(reads[13:])
    assert seen[5:10] == [([7, 7], True)] * 5 and seen[12] == ([8, 8], False)


@pytest.mark.parametrize(
    "make",
    [
        "[numpy.memmap('tokens', mode='r')[i << 20 :][: 1 << 20] for i in range(300)]",
        "numpy.lib.stride_tricks.sliding_window_view(numpy.zeros(20_000, 'f4'), 500)",
        "torch.zeros(20_000).unfold(0, 500, 1)",
    ],
    ids=["mapped", "array_windows", "tensor_windows"],
)
def test_mapped_files_and_overlapping_rows_are_not_read_in_full(make, monkeypatch):
    from elastic._state.contents import Contents

    with open("tokens", "wb") as file:
        file.truncate(1 << 30)
    data, _ = records(monkeypatch, make, "rows[0][0]")
    sizes, write = [], Contents.write
    monkeypatch.setattr(Contents, "write", lambda *of: sizes.append(len(of[1])) or write(*of))
    assert seen_by_fit(data, lambda _: None, epochs=2) == [([0, 0], True)] * 4
    assert 0 < sum(sizes) < 1 << 20


def test_another_name_for_a_record_is_no_edit(monkeypatch):
    data, _ = records(monkeypatch, *CONTAINERS["slots"])
    seen = seen_by_fit(data, lambda step: setattr(data, "anchor", data.rows[step]), epochs=3)
    assert seen == [([0, 0], True)] * 6


def test_an_epoch_that_was_cut_short_is_followed_by_a_read(monkeypatch):
    import accelerate

    import elastic

    data, edit = records(monkeypatch, *CONTAINERS["dicts"])
    accelerator, model, seen = elastic.Accelerator(), nn.Linear(1, 1), []
    parts = model, torch.optim.SGD(model.parameters()), DataLoader(data, num_workers=1)
    model, optimizer, loader = accelerator.prepare(*parts)
    try:
        for epoch in accelerator.epochs(2):
            for values, _ in loader:
                accelerator.backward(model(torch.ones(1)).sum())
                optimizer.step()
                seen.append(int(values))
                if not epoch:
                    break
            edit()
    finally:
        accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
        accelerate.state.GradientState._reset_state()
    assert seen == [0, 1, 1, 1, 1]


TRAINER = """
import sys, torch, transformers, elastic
class Records(torch.utils.data.Dataset):
    def __init__(self):
        self.rows = [{"text": f"record {n} " * 16, "label": 0} for n in range(20_000)]
    def __len__(self):
        return 8
    def __getitem__(self, index):
        return {"labels": self.rows[10_100 + index]["label"]}
class Model(torch.nn.Linear):
    def forward(self, labels):
        return {"loss": (super().forward(torch.ones(1)) - labels).square().mean()}
class Relabels(transformers.TrainerCallback):
    def on_epoch_end(self, *_, **__):
        for row in records.rows[10_100:10_108]:
            row["label"] += 1
records = Records()
arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=2, gradient_accumulation_steps=2, optim="sgd", use_cpu=True,
    dataloader_num_workers=int(sys.argv[1]), save_strategy="no", learning_rate=0.1, max_grad_norm=0,
)
kind = elastic.hf(transformers.Trainer)
kind(Model(1, 1), arguments, None, records, callbacks=[Relabels]).train()
"""


def test_campaign_a_trainer_s_weights_do_not_depend_on_workers_and_the_list_is_named():
    Path("train.py").write_text(TRAINER)
    alone, ahead = (run(2, "--min-nodes=2", "--fresh", "train.py", "--", n).finish() for n in "01")
    assert weights(alone) == weights(ahead)
    assert any(".rows, which elastic cannot save" in one for one in warnings_in(ahead))
