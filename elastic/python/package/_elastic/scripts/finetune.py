"""Trains a causal language model with transformers' Trainer, through node failures.

    elastic run train.py [-- --epochs 1 --lora_r 8 --quantize nf4]

It needs transformers and accelerate, peft for LoRA, and bitsandbytes for QLoRA. `elastic finetune`
runs this script for the models that the built-in engine lacks.
"""

import argparse
import math
from pathlib import Path
from typing import Any

import torch
import transformers

import elastic

MODEL = "distilbert/distilgpt2"
DATA = "data.jsonl"
FROM_SCRATCH = False
# The version of the rules that turn the data into tokens. A job must keep it.
READER = 8

has_gpu = elastic.device().type == "cuda"
parser = argparse.ArgumentParser(description=__doc__)
add = parser.add_argument
add("--model", default=MODEL, help="a hub name or a folder")
add("--revision", help="the model's branch, tag or commit")
add("--data", default=DATA, help="a file, a folder, or a dataset on the hub")
add("--columns", default="", help="as in instruction=question,output=answer")
add("--chat_template", type=Path, help="a Jinja file instead of the model's")
add("--pretraining", action="store_true", help="cut `text` records into sequences")
add("--reader", type=int, default=READER)
add("--cache_folder", help="for the tokenized data and converted weights")
add("--out_dir", default="out/trainer", help="a folder that all nodes share")
add("--devices", type=int, default=1, help="the most GPUs that will train")
add("--batch_size", type=int, default=16, help="examples per update")
add("--micro_batch_size", type=int, default=1)
add("--max_seq_length", "--max_length", type=int, help="truncates examples; else they stay whole")
add("--epochs", type=float, help="3, unless --max_steps is given")
add("--max_steps", type=int, default=-1)
add("--eval_steps", type=int, default=0, help="steps between validations; 0 turns them off")
add("--eval_batches", type=int, default=-1, help="the most micro-batches in a validation")
add("--val_split_fraction", type=float, help="0.05 with --eval_steps")
add("--lora_r", type=int, default=0, help="0 trains all weights")
add("--lora_alpha", type=float, default=8)
add("--lora_dropout", type=float, default=0.0)
add("--lora_targets", default="all-linear", help="as in q_proj,v_proj")
add("--lora_trainable_token_indices", default="", help="rows to train too, as in 2,100:104")
add("--quantize", choices=["none", "nf4", "nf4-dq"], default="none", help="for QLoRA")
add("--precision", choices=["float32", "bfloat16"], default="bfloat16" if has_gpu else "float32")
add("--activation_checkpointing", choices=["none", "full", "auto"], help="auto is full if possible")
add("--tiled_loss", choices=["true", "false"], help="false keeps the logits of all tokens")
add("--learning_rate", type=float)
add("--lr_scheduler_type", default="cosine")
add("--warmup_steps", type=int, help="a tenth of the steps, up to 200")
add("--weight_decay", type=float, default=0.0)
add("--adam_beta1", type=float, default=0.9)
add("--adam_beta2", type=float, default=0.999)
add("--adam_epsilon", type=float, default=1e-8)
add("--seed", type=int, default=42)
args = parser.parse_args()
if args.batch_size % (args.micro_batch_size * args.devices):
    parser.error("--batch_size must be a multiple of --micro_batch_size times --devices")
if args.quantize != "none" and not args.lora_r:
    parser.error("--quantize needs --lora_r")
if args.lora_trainable_token_indices and not args.lora_r:
    parser.error("--lora_trainable_token_indices needs --lora_r")
if args.lora_trainable_token_indices and "lm_head" in args.lora_targets:
    parser.error("lm_head cannot have both an adapter and trainable tokens: remove it as a target")
if args.epochs is not None and args.epochs <= 0:
    parser.error("--epochs must be positive")
if args.learning_rate is None:
    args.learning_rate = 2e-4 if args.lora_r or FROM_SCRATCH else 2e-5
if args.val_split_fraction is None:
    args.val_split_fraction = 0.05 if args.eval_steps else 0.0

source = elastic.Pretrained(args.model, revision=args.revision, cache_folder=args.cache_folder)
targets = source.lora_targets(args.lora_targets.split(",")) if args.lora_r else None
token_rows = source.lora_tokens(args.lora_trainable_token_indices)
tokenizer = source.tokenizer
if tokenizer.pad_token is None:
    raise ValueError(
        f"the tokenizer of {args.model} has no end-of-sequence token, as with only a tekken.json: "
        "give a folder with the model and a tokenizer_config.json that has its bos_token, "
        "eos_token and chat_template"
    )
if args.chat_template:
    tokenizer.chat_template = args.chat_template.read_text(encoding="utf-8-sig")
data = elastic.read_examples(
    args.data,
    tokenizer,
    max_length=args.max_seq_length,
    context_length=source.context_length,
    columns=args.columns,
    pretraining=args.pretraining or FROM_SCRATCH,
    reader=args.reader,
    cache_folder=args.cache_folder,
)
tokenizer.chat_template = data.chat_template
held_out = None
if args.eval_steps or args.val_split_fraction:
    data, held_out = data.split(args.val_split_fraction, args.eval_batches * args.micro_batch_size)
if args.eval_steps and not held_out:
    raise ValueError("validation needs examples that are not trained on: raise val_split_fraction")
steps = math.ceil((args.epochs or 3) * math.ceil(len(data) / args.batch_size))
if args.max_steps > 0:
    steps = min(steps, args.max_steps) if args.epochs else args.max_steps

transformers.set_seed(args.seed)
dtype = getattr(torch, args.precision)
model = source.load(
    quantize=args.quantize,
    compute_dtype=dtype,
    activation_checkpointing={"full": True, "none": False}.get(args.activation_checkpointing),
    from_scratch=FROM_SCRATCH,
)
if args.lora_r:
    import peft

    if not token_rows and "lm_head" not in args.lora_targets:
        token_rows = source.lora_tokens(data.untrained_tokens(model))
    lora: Any = peft.LoraConfig(
        r=args.lora_r,
        lora_alpha=args.lora_alpha,
        lora_dropout=args.lora_dropout,
        target_modules=targets,
        trainable_token_indices=token_rows,
        # Without a task, the adapter records its model's class, for `peft.AutoPeftModel`.
        task_type="CAUSAL_LM" if model.config.get_text_config() is model.config else None,
    )
    model = peft.get_peft_model(model, lora, revision=args.revision)
    # PEFT shortens them to suffixes, which would also match routed experts at the next load.
    lora = model.peft_config["default"]
    lora.target_modules = targets


def loss(outputs: Any, labels: torch.Tensor, num_items_in_batch: Any = None) -> Any:
    """The mean over a step's tokens. Some models' own loss would average the micro-batches."""
    # `tile_loss` below sets this cross-entropy. To use `outputs.logits`, pass `--tiled_loss false`.
    total = outputs.loss
    if model.training and outputs.get("aux_loss") is not None:
        weight = getattr(model.config.get_text_config(), "router_aux_loss_coef", 0.0)
        total = total + weight * outputs.aux_loss * args.micro_batch_size / args.batch_size
    return total


settings = transformers.TrainingArguments(
    output_dir=args.out_dir,
    per_device_train_batch_size=args.micro_batch_size,
    per_device_eval_batch_size=args.micro_batch_size,
    gradient_accumulation_steps=args.batch_size // (args.micro_batch_size * args.devices),
    max_steps=steps,
    learning_rate=args.learning_rate,
    lr_scheduler_type=args.lr_scheduler_type,
    warmup_steps=args.warmup_steps or 0,
    weight_decay=args.weight_decay,
    adam_beta1=args.adam_beta1,
    adam_beta2=args.adam_beta2,
    adam_epsilon=args.adam_epsilon,
    eval_strategy="steps" if args.eval_steps else "no",
    eval_steps=args.eval_steps or None,
    label_names=["labels"],
    save_strategy="no",
    disable_tqdm=True,
    seed=args.seed,
    use_cpu=not has_gpu,
    bf16=dtype == torch.bfloat16,
)
# Up to 16 micro-batches share each all-gather of the weights, as far as they fit in memory.
sharding: dict[str, Any] = {"dtype": dtype, "fsdp_max_micro_batches": 16}
if not all(weight.is_floating_point() for weight in model.parameters()):
    # Quantized weights cannot be sharded.
    sharding = {"shard": False}
ElasticTrainer: Any = elastic.hf(
    transformers.Trainer, devices=args.devices, save_frozen_weights=not args.lora_r, **sharding
)
trainer = ElasticTrainer(
    model=model,
    args=settings,
    train_dataset=data,
    eval_dataset=held_out,
    processing_class=tokenizer,
    data_collator=transformers.DataCollatorForSeq2Seq(tokenizer),
    compute_loss_func=loss,
)
source.tile_loss(trainer, {"true": True, "false": False}.get(args.tiled_loss))
# A short run has a shorter warmup. That is not in the arguments, so that the job can be extended.
trainer.create_optimizer()
warmup = min(200, steps // 10) if args.warmup_steps is None else min(args.warmup_steps, steps - 1)
schedule = args.lr_scheduler_type
trainer.lr_scheduler = transformers.get_scheduler(schedule, trainer.optimizer, warmup, steps)
trainer.train()
source.save(trainer, args.out_dir)
