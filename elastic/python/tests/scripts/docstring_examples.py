"""Runs the example of each public function, with tiny values for the names that it assumes."""

import inspect
import re
import textwrap
from typing import Any

import torch
import transformers
from torch import Tensor, nn

import elastic

LIBRARY: Any = transformers
ran: list[object] = []


def run_example(owner: object, **names: Any) -> dict[str, Any]:
    [code] = re.findall(r"Example:\n +```python\n(.*?) +```", inspect.getdoc(owner) or "", re.S)
    names |= {"elastic": elastic, "torch": torch, "transformers": transformers}
    exec(textwrap.dedent(code), names)
    ran.append(owner)
    return names


def loss(model: nn.Module, ids: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(ids[:, 0]), ids[:, 1])


def plain_job(lengths: tuple[int, int] = (2, 2)) -> dict[str, Any]:
    model = nn.Embedding(4, 4)
    data = [torch.ones(length, dtype=torch.long) for length in lengths * 4]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return {"model": model, "optimizer": optimizer, "data": data, "loss": loss}


def language_job() -> dict[str, Any]:
    config = LIBRARY.GPT2Config(vocab_size=4, n_positions=4, n_embd=4, n_layer=1, n_head=1)
    model = LIBRARY.GPT2LMHeadModel(config)
    data: Any = [{"input_ids": torch.arange(4), "labels": torch.arange(4)}] * 2
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = torch.utils.data.DataLoader(data)
    return {"model": model, "optimizer": optimizer, "data": data, "loader": loader}


def run_examples_of_fit() -> None:
    # Samples of two lengths need the example's `collate_fn`.
    job = plain_job(lengths=(2, 3))
    run_example(elastic.fit, held_out=job["data"], **job)
    assert job["optimizer"].param_groups[0]["lr"] < 1e-9, "the scheduler has not run"
    job = plain_job()
    run_example(elastic.stop, held_out=job["data"], **job)
    run_example(elastic.device, **job)
    run_example(elastic.per_process)


def run_examples_of_steps() -> None:
    run_example(elastic.steps, **plain_job())
    job = plain_job()
    batches = [torch.stack(job["data"])]
    for step in elastic.steps(**job, steps=1, global_batch_size=2, local_batch_size=2):
        for name, method in inspect.getmembers(elastic.Step, inspect.isfunction):
            if not name.startswith("_"):
                run_example(method, step=step, held_out_batches=batches, **job)


def run_examples_of_trainer() -> None:
    tokenizer = LIBRARY.PreTrainedTokenizerFast.from_pretrained("tokenizer", pad_token="</s>")
    batch = run_example(elastic.read_examples, tokenizer=tokenizer)["batch"]
    assert len(batch["labels"]) == 2
    assert len(run_example(elastic.read_chats, tokenizer=tokenizer)["pairs"]) == 1
    source = run_example(elastic.Pretrained)["source"]
    for method in (source.load, source.lora_targets, source.lora_tokens, source.save_processor):
        run_example(method, source=source)
    args = LIBRARY.TrainingArguments("trainer", max_steps=1, report_to="none")
    for method in (source.save, source.record_answers):
        run_example(method, source=source, trainer=LIBRARY.Trainer(source.load(), args))
    trainer = run_example(elastic.hf, args=args, **language_job())["trainer"]
    assert trainer.state.global_step == 1


def run_examples_of_accelerator() -> None:
    assert run_example(elastic.Accelerator, **language_job())["accelerator"].completed_steps == 3
    job = language_job()
    accelerator = elastic.Accelerator()
    model, optimizer, loader = accelerator.prepare(job["model"], job["optimizer"], job["loader"])

    def train_on(batch: dict[str, Tensor]) -> None:
        accelerator.backward(model(**batch).loss)
        optimizer.step()
        optimizer.zero_grad()

    names = {"accelerator": accelerator, "model": model, "loader": loader, "train_on": train_on}
    run_example(elastic.Accelerator.epochs, **names)
    assert accelerator.completed_steps == 6
    run_example(elastic.Accelerator.once, **names)


run_examples_of_fit()
run_examples_of_steps()
run_examples_of_trainer()
run_examples_of_accelerator()
public = (getattr(elastic, name) for name in elastic.__all__)
assert all(one in ran for one in public if inspect.isfunction(one))
print(f"ran {len(ran)} examples")
