"""gpu_programs.py SEED: a random `Trainer` script for two GPUs, with what such scripts vary.

It reads the folders that `write_folders` makes, and writes what it has seen into files.
"""

import os
import random
import sys
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import accelerate
import datasets
import peft
import torch
import transformers
import trl

STEPS = 6
OPTIONS: dict[str, list[Any]] = {
    "trainer": ["Trainer", "SFT", "DPO", "Reward"],
    "device_map": [None, "auto", "balanced", "cuda", "first", "LOCAL_RANK", "process_index"],
    "quantization": [None, None, "4bit"],
    "lora": [None, "new", "stored"],
    "by_name": [False, False, True],
    "arguments_first": [True, False],
    "loader_workers": [0, 1],
    "attention": ["sdpa", "eager"],
    "checkpointing": [False, True],
    "after": ["forward", "generate", "pipeline", "evaluate", "merge"],
}
hf: Any = transformers
any_trl: Any = trl


def choose(seed: int) -> SimpleNamespace:
    """Consecutive seeds go through all values of each option before they repeat one."""
    program = SimpleNamespace()
    for name, values in OPTIONS.items():
        cycle, at = divmod(seed, len(values))
        setattr(program, name, random.Random(f"{name} {cycle}").sample(values, len(values))[at])
    if program.quantization:
        program.lora = program.lora or "new"
    if program.trainer == "Reward":
        program.lora = program.lora and "new"
        program.after = "evaluate" if program.after == "evaluate" else "forward"
    if program.trainer == "Trainer" or program.lora == "stored":
        program.by_name = False
    return program


def write_folders() -> None:
    from commands import write_model

    sizes: dict[str, Any] = {"hidden_size": 128, "intermediate_size": 128, "num_hidden_layers": 4}
    model = write_model("base", **sizes)
    peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM")).save_pretrained("adapter")


def loading_options(program: SimpleNamespace) -> dict[str, Any]:
    options = {"attn_implementation": program.attention, "dtype": torch.bfloat16}
    if program.device_map == "first":
        options["device_map"] = {"": 0}
    elif program.device_map == "LOCAL_RANK":
        options["device_map"] = f"cuda:{os.environ.get('LOCAL_RANK', 0)}"
    elif program.device_map == "process_index":
        options["device_map"] = {"": accelerate.PartialState().process_index}
    elif program.device_map:
        options["device_map"] = program.device_map
    if program.quantization:
        options["quantization_config"] = hf.BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=torch.bfloat16
        )
    return options


def lora_config(program: SimpleNamespace) -> Any:
    return peft.LoraConfig(task_type="SEQ_CLS" if program.trainer == "Reward" else "CAUSAL_LM")


def load_model(program: SimpleNamespace) -> Any:
    if program.by_name:
        return "base"
    options = loading_options(program)
    if program.trainer == "Reward":
        model = hf.AutoModelForSequenceClassification.from_pretrained(
            "base", num_labels=1, **options
        )
    else:
        model = hf.AutoModelForCausalLM.from_pretrained("base", **options)
    if program.lora == "stored":
        return peft.PeftModel.from_pretrained(model, "adapter", is_trainable=True)
    return peft.get_peft_model(model, lora_config(program)) if program.lora else model


def make_arguments(program: SimpleNamespace) -> Any:
    is_stock = program.trainer == "Trainer"
    kind = hf.TrainingArguments if is_stock else getattr(any_trl, f"{program.trainer}Config")
    own = {"model_init_kwargs": loading_options(program)} if program.by_name else {}
    return kind(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=1,
        bf16=True,
        gradient_checkpointing=program.checkpointing,
        dataloader_num_workers=program.loader_workers,
        save_steps=2,
        disable_tqdm=True,
        **own,
    )


def make_dataset(program: SimpleNamespace) -> Any:
    row: dict[str, Any] = {"prompt": "1 + 1 =", "chosen": " 2", "rejected": " 3"}
    if program.trainer == "Trainer":
        row = {"input_ids": [*range(16)], "labels": [*range(16)]}
    elif program.trainer == "SFT":
        row = {"text": "1 + 1 = 2"}
    return datasets.Dataset.from_list([row] * 16)


def record_loaders(trainer: Any) -> None:
    collator = type(trainer.data_collator)
    stock = collator.__call__
    own_pid = os.getpid()

    def collate(*arguments: Any, **options: Any) -> Any:
        if os.getpid() != own_pid:
            with open("loaded", "a") as file:
                file.write("by a loader worker\n")
        return stock(*arguments, **options)

    collator.__call__ = collate


class Generated(Exception):
    pass


def stop_generating(*_: object, **__: object) -> None:
    """On the null runtime, transformers never sees that all sequences have ended."""
    raise Generated


def use_trained_model(program: SimpleNamespace, trainer: Any) -> Any:
    model = trainer.model.eval()
    tokenizer = trainer.processing_class
    prompt = tokenizer("1 + 1 =", return_tensors="pt").to("cuda")
    if program.after == "evaluate":
        trainer.evaluate(trainer.train_dataset.select(range(2)))
    elif program.after == "generate":
        with suppress(Generated):
            model.generate(**prompt, max_new_tokens=2, stopping_criteria=[stop_generating])
    elif program.after == "pipeline":
        pipeline = hf.pipeline("text-generation", model=model, tokenizer=tokenizer)
        with suppress(Generated):
            pipeline("1", max_new_tokens=2, stopping_criteria=[stop_generating])
    else:
        if program.after == "merge" and program.lora:
            model = model.merge_and_unload()
        model(**prompt)
    model.save_pretrained("result")
    return model


def main(program: SimpleNamespace) -> None:
    import elastic

    if program.arguments_first:
        args = make_arguments(program)
        model = load_model(program)
    else:
        model = load_model(program)
        args = make_arguments(program)
    is_stock = program.trainer == "Trainer"
    kind = hf.Trainer if is_stock else getattr(any_trl, f"{program.trainer}Trainer")
    own = {"peft_config": lora_config(program)} if program.by_name and program.lora else {}
    tokenizer = hf.AutoTokenizer.from_pretrained("base", pad_token="</s>")
    trainer = elastic.hf(kind, devices=2)(
        model=model,
        args=args,
        train_dataset=make_dataset(program),
        processing_class=tokenizer,
        **own,
    )
    record_loaders(trainer)
    trainer.train()
    model = use_trained_model(program, trainer)
    assert {parameter.device for parameter in model.parameters()} == {elastic.device()}


if __name__ == "__main__":
    main(choose(int(sys.argv[1])))
