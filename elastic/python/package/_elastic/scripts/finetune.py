"""Trains a causal language model with transformers' Trainer, through node failures.

    elastic run train.py [-- --epochs 1 --lora_r 8 --quantize nf4]

It needs transformers and accelerate, peft for LoRA, bitsandbytes for QLoRA, and trl for DPO and
images. `elastic finetune` runs this script for what the built-in engine lacks.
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

SWITCH: dict[str, Any] = {"nargs": "?", "const": True, "type": ["false", "true"].index}

has_gpu = elastic.device().type == "cuda"
parser = argparse.ArgumentParser(description=__doc__)
add = parser.add_argument
add("--model", default=MODEL, help="a hub name or a folder")
add("--revision", help="the model's branch, tag or commit")
add("--data", default=DATA, help="a file, a folder, or a dataset on the hub")
add("--columns", default="", help="as in instruction=question,output=answer")
add("--chat_template", type=Path, help="a Jinja file instead of the model's")
add("--pretraining", action="store_true", help="cut `text` records into sequences")
add("--images", **SWITCH, help="read the chats' images")
add("--dpo", **SWITCH, help="train on pairs of a chosen and a rejected answer")
add("--beta", type=float, default=0.1, help="for DPO")
add("--loss_type", default="sigmoid", help="for DPO: any of TRL's, as in sigmoid,sft")
add("--label_smoothing", type=float, default=0.0, help="for DPO")
add("--reader", type=int, default=READER)
add("--cache_folder", help="for the tokenized data and converted weights")
add("--out_dir", default="out/trainer", help="a folder that all nodes share")
add("--devices", type=int, default=1, help="the most GPUs that will train")
add("--batch_size", type=int, default=16, help="examples per update")
add("--micro_batch_size", type=int, default=1)
add("--max_seq_length", "--max_length", type=int, help="truncates examples; else they stay whole")
add("--epochs", type=float, help="3, unless --max_steps is given")
add("--max_steps", type=int, default=-1)
add("--eval_steps", type=int, default=0, help="steps between validations; 0 is off, -1 fits them")
add("--eval_on_start", **SWITCH, default=True, help="also validate before the first step")
add("--patience", type=int, help="stop after this many validations without a lower loss")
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
add("--warmup_ratio", type=float, help="instead of --warmup_steps")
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
if args.dpo and args.lora_trainable_token_indices:
    parser.error("DPO cannot train --lora_trainable_token_indices")
if args.patience and not args.eval_steps:
    parser.error("--patience needs validation: give --eval_steps")
if args.learning_rate is None:
    with_lora, without = (1e-5, 1e-6) if args.dpo else (2e-4, 2e-5)
    args.learning_rate = with_lora if args.lora_r or FROM_SCRATCH else without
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
processor = source.processor() if args.images else tokenizer
if args.chat_template:
    tokenizer.chat_template = args.chat_template.read_text(encoding="utf-8-sig")
reading: dict[str, Any] = {
    "max_length": args.max_seq_length,
    "context_length": source.context_length,
    "columns": args.columns,
    "reader": args.reader,
    "cache_folder": args.cache_folder,
}
fraction, limit = args.val_split_fraction, args.eval_batches * args.micro_batch_size
data: Any
held_out: Any = None
if has_chats := args.dpo or args.images:
    reading |= {"pairs": bool(args.dpo), "val_split_fraction": fraction, "val_limit": limit}
    data, held_out = elastic.read_chats(args.data, processor, **reading)
else:
    is_text = args.pretraining or FROM_SCRATCH
    data = elastic.read_examples(args.data, tokenizer, pretraining=is_text, **reading)
    if args.eval_steps or fraction:
        data, held_out = data.split(fraction, limit)
tokenizer.chat_template = data.chat_template
if args.eval_steps and not held_out:
    raise ValueError("validation needs examples that are not trained on: raise val_split_fraction")
steps = math.ceil((args.epochs or 3) * math.ceil(len(data) / args.batch_size))
if args.max_steps > 0:
    steps = min(steps, args.max_steps) if args.epochs else args.max_steps
if args.eval_steps < 0:
    args.eval_steps = max(1, min(100, steps // 5))

transformers.set_seed(args.seed)
dtype = getattr(torch, args.precision)
model = source.load(
    quantize=args.quantize,
    compute_dtype=dtype,
    activation_checkpointing={"full": True, "none": False}.get(args.activation_checkpointing),
    from_scratch=FROM_SCRATCH,
)
lora: Any = None
if args.lora_r:
    import peft

    if not token_rows and "lm_head" not in args.lora_targets:
        token_rows = source.lora_tokens(data.untrained_tokens(model))
    lora = peft.LoraConfig(
        r=args.lora_r,
        lora_alpha=args.lora_alpha,
        lora_dropout=args.lora_dropout,
        target_modules=targets,
        trainable_token_indices=token_rows,
        revision=args.revision,
        # Without a task, the adapter records its model's class, for `peft.AutoPeftModel`.
        task_type="CAUSAL_LM" if model.config.get_text_config() is model.config else None,
    )
    if not args.dpo:
        model = peft.get_peft_model(model, lora)


def loss(outputs: Any, labels: torch.Tensor, num_items_in_batch: Any = None) -> Any:
    """The mean over a step's tokens. Some models' own loss would average the micro-batches."""
    # `tile_loss` below sets this cross-entropy. To use `outputs.logits`, pass `--tiled_loss false`.
    total = outputs.loss
    if model.training and outputs.get("aux_loss") is not None:
        weight = getattr(model.config.get_text_config(), "router_aux_loss_coef", 0.0)
        total = total + weight * outputs.aux_loss * args.micro_batch_size / args.batch_size
    return total


class Judge(transformers.TrainerCallback):
    """Reports on pairs, and stops a job that no longer improves. Its only state is the history."""

    def on_evaluate(self, _: Any, state: Any, control: Any, **__: Any) -> None:  # type: ignore[override]
        logs = [log for log in state.log_history if "eval_loss" in log]
        losses = [log["eval_loss"] for log in logs]
        if args.patience and len(losses) - 1 - losses.index(min(losses)) >= args.patience:
            control.should_training_stop = True
        # Before training, all pairs are tied.
        if args.dpo and state.global_step and state.is_world_process_zero:
            share, count = logs[-1]["eval_rewards/accuracies"], len(held_out)
            print(f"step {state.global_step} ranks {share:.0%} of {count} held-out pairs rightly")


Trainer, Settings = transformers.Trainer, transformers.TrainingArguments
options: dict[str, Any] = {"label_names": ["labels"]}
parts: dict[str, Any] = {"train_dataset": data, "eval_dataset": held_out}
if has_chats:
    Trainer, Settings = data.classes()
    parts = {"train_dataset": data.dataset, "eval_dataset": held_out.dataset if held_out else None}
if args.dpo:
    options = {"beta": args.beta, "loss_type": data.loss_types(args.loss_type)}
    options |= {"label_smoothing": args.label_smoothing, "max_length": args.max_seq_length}
    # `load` has decided that, and TRL's default would override it.
    is_renamed = "activation_checkpointing" in Settings.__dataclass_fields__
    options |= {"activation_checkpointing" if is_renamed else "gradient_checkpointing": False}
    # TRL pads to a few lengths, which helps only a GPU's attention.
    options |= {} if has_gpu else {"pad_to_multiple_of": None}
    # With adapters, the reference is the same model without them.
    reference = None if lora else source.load(compute_dtype=dtype, activation_checkpointing=False)
    parts |= {"processing_class": processor, "peft_config": lora, "ref_model": reference}
else:
    collator = data.collator() if args.images else transformers.DataCollatorForSeq2Seq(tokenizer)
    parts |= {"processing_class": tokenizer, "data_collator": collator, "compute_loss_func": loss}
settings = Settings(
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
    eval_on_start=bool(args.eval_steps and args.eval_on_start),
    remove_unused_columns=not args.images,
    save_strategy="no",
    disable_tqdm=True,
    seed=args.seed,
    use_cpu=not has_gpu,
    bf16=dtype == torch.bfloat16,
    **options,
)
# Up to 16 micro-batches share each all-gather of the weights, as far as they fit in memory.
sharding: dict[str, Any] = {"dtype": dtype, "fsdp_max_micro_batches": 16}
if not all(weight.is_floating_point() for weight in model.parameters()):
    # Quantized weights cannot be sharded.
    sharding = {"shard": False}
ElasticTrainer: Any = elastic.hf(
    Trainer, devices=args.devices, save_frozen_weights=not args.lora_r, **sharding
)
callbacks = [Judge()] if args.patience or args.dpo else []
trainer = ElasticTrainer(model=model, args=settings, callbacks=callbacks, **parts)
if has_chats:
    data.attach(trainer)
if args.dpo:
    # It would print a dozen of TRL's metrics at each validation.
    trainer.remove_callback(transformers.PrinterCallback)
if lora:
    # PEFT shortens them to suffixes, which would also match routed experts at the next load.
    trainer.model.peft_config["default"].target_modules = targets
if not args.dpo:
    source.tile_loss(trainer, {"true": True, "false": False}.get(args.tiled_loss))
elif lora:
    # TRL puts QLoRA's adapters in bfloat16, which would round DPO's small updates away.
    for weight in (one for one in trainer.model.parameters() if one.requires_grad):
        weight.data = weight.data.float()
# A short run has a shorter warmup. That is not in the arguments, so that the job can be extended.
trainer.create_optimizer()
warmup = min(200, steps // 10) if args.warmup_steps is None else min(args.warmup_steps, steps - 1)
if args.warmup_ratio is not None:
    warmup = min(math.ceil(args.warmup_ratio * steps), steps - 1)
schedule = args.lr_scheduler_type
trainer.lr_scheduler = transformers.get_scheduler(schedule, trainer.optimizer, warmup, steps)
trainer.train()
source.save(trainer, args.out_dir)
source.record_answers(trainer)
