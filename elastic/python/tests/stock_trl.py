"""Stock TRL on the examples of a job, as the oracle of its losses."""

import re

import datasets
import peft
import torch
import transformers
import trl

# A step takes all examples, so that their order does not matter.
KEYS = """
    --standalone 1 --model.pretrained model --training.dataset_path data.jsonl --sft.enable
    --sft.packing=false --sft.val_split_fraction 0 --training.global_batch_size 4
    --training.local_batch_size 2 --training.steps 3 --optimizer.lr 1e-2 --optimizer.beta2 0.999
    --optimizer.weight_decay 0 --lr_scheduler.warmup_steps 0 --lr_scheduler.decay_type linear
    --training.seed 42 --metrics.log_freq 1 --lora.alpha 16
"""
LORA = "--lora.r 4 --lora.target_modules q_proj,v_proj"
ARGUMENTS = {
    "output_dir": "stock",
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "max_steps": 3,
    "learning_rate": 1e-2,
    "logging_steps": 1,
    "save_strategy": "no",
    "max_length": None,
    "bf16": False,
    "use_cpu": True,
    "disable_tqdm": True,
}


def job_line(has_lora):
    return "run " + (f"{KEYS} {LORA}" if has_lora else KEYS.replace("--lora.alpha 16", ""))


def job_losses(said):
    return [float(loss) for loss in re.findall(r"(?m)^step +\d+/\d+ +loss +(\S+)", said)]


def stock_losses(name, rows, has_lora, auto=transformers.AutoModelForCausalLM, **arguments):
    """`name` is SFT or DPO. With another `auto` class, the rows have images."""
    transformers.set_seed(42)
    model = auto.from_pretrained("model", dtype=torch.float32)
    has_images = auto is not transformers.AutoModelForCausalLM
    processor = transformers.AutoProcessor if has_images else transformers.AutoTokenizer
    processor = processor.from_pretrained("model")
    targets = r".*language_model.*\.(q_proj|v_proj)" if has_images else ["q_proj", "v_proj"]
    lora = peft.LoraConfig(r=4, lora_alpha=16, target_modules=targets) if has_lora else None
    data = datasets.Dataset.from_dict({"at": range(len(rows))})
    data.set_transform(lambda batch: columns([rows[at] for at in batch["at"]]))
    if name == "SFT":
        # For some models, such as Qwen3.5, it would take the mean of the micro-batches' means.
        arguments |= {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 1}
        # Loading some models draws random numbers, so the adapters are made when the job's are.
        model, lora = peft.get_peft_model(model, lora), None
    trainer = getattr(trl, f"{name}Trainer")(
        model=model,
        args=getattr(trl, f"{name}Config")(
            **ARGUMENTS | arguments, remove_unused_columns=not has_images
        ),
        train_dataset=data if has_images else datasets.Dataset.from_list(rows),
        processing_class=processor,
        peft_config=lora,
    )
    trainer.train()
    return [log["loss"] for log in trainer.state.log_history if "loss" in log]


def columns(rows):
    return {name: [row[name] for row in rows] for name in rows[0]}
