"""Trains a causal language model with transformers' Trainer, through node failures.

    elastic run --standalone 1 train.py [-- --epochs 1 --lora_r 0]

It needs transformers and accelerate, and peft for LoRA. It reads records as `elastic finetune`
does, with the same loss mask. The tokens are AutoTokenizer's, which for a few models differ from
those of tokenizer.json. A text file is cut into sequences.
"""

import argparse
import re
from pathlib import Path
from typing import Any

import transformers

import elastic

MODEL = "distilbert/distilgpt2"
DATA = "data.jsonl"
FROM_SCRATCH = False
# The version of the rules that turn the data into tokens. A job must keep it.
READER = 4

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", default=MODEL, help="a hub name or a folder")
parser.add_argument("--data", default=DATA, help="a file, a folder, or a dataset on the hub")
parser.add_argument("--columns", default="", help="as in instruction=question,output=answer")
parser.add_argument("--chat_template", type=Path, help="a Jinja file instead of the model's")
parser.add_argument("--pretraining", action="store_true", help="cut `text` records into sequences")
parser.add_argument("--cache_folder", help="for the tokenized data")
parser.add_argument("--out_dir", default="out/trainer", help="a folder that all nodes share")
parser.add_argument("--devices", type=int, default=1, help="the most GPUs that will train")
parser.add_argument("--batch_size", type=int, default=16, help="examples per update")
parser.add_argument("--micro_batch_size", type=int, default=1)
parser.add_argument("--max_seq_length", "--max_length", type=int, default=1024)
parser.add_argument("--epochs", type=float, default=3)
parser.add_argument("--max_steps", type=int, default=-1)
parser.add_argument("--lora_r", type=int, default=0, help="0 trains all weights")
parser.add_argument("--learning_rate", type=float)
args = parser.parse_args()
if args.batch_size % (args.micro_batch_size * args.devices):
    parser.error("--batch_size must be a multiple of --micro_batch_size times --devices")

config = transformers.AutoConfig.from_pretrained(args.model)
# The tokenizers of mistral-common have no chat template.
tokenizer: Any = transformers.AutoTokenizer.from_pretrained(args.model, mistral_format=False)
tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
if args.chat_template:
    tokenizer.chat_template = args.chat_template.read_text(encoding="utf-8-sig")
elif config.get_text_config() is not config and not tokenizer.chat_template:
    # Some multimodal checkpoints have the template among their processor's files.
    processor, _ = transformers.ProcessorMixin.get_processor_dict(args.model)
    tokenizer.chat_template = processor.get("chat_template")

data = elastic.read_examples(
    args.data,
    tokenizer,
    max_length=args.max_seq_length,
    columns=args.columns,
    pretraining=args.pretraining or FROM_SCRATCH,
    reader=READER,
    cache_folder=args.cache_folder,
)
tokenizer.chat_template = data.chat_template

transformers.set_seed(42)
auto: Any = transformers.AutoModelForCausalLM
if type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
    auto = transformers.AutoModelForImageTextToText
if FROM_SCRATCH:
    model = auto.from_config(config, dtype="float32")
else:
    model = auto.from_pretrained(args.model, dtype="float32")

# Of a multimodal model, only the text model is trained. The rest is saved unchanged.
frozen = None
if model.config.get_text_config() is not model.config:
    decoder = model.get_decoder()
    model.requires_grad_(False)
    decoder.requires_grad_(True)
    model.get_output_embeddings().requires_grad_(True)
    prefix = next(name for name, module in model.named_modules() if module is decoder)
    frozen = rf"(?!{re.escape(prefix)}\.).*"
if args.lora_r:
    import peft

    lora = peft.LoraConfig(
        r=args.lora_r, target_modules="all-linear", exclude_modules=frozen, task_type="CAUSAL_LM"
    )
    model = peft.get_peft_model(model, lora)

has_gpu = elastic.device().type == "cuda"
settings = transformers.TrainingArguments(
    output_dir=args.out_dir,
    per_device_train_batch_size=args.micro_batch_size,
    gradient_accumulation_steps=args.batch_size // (args.micro_batch_size * args.devices),
    num_train_epochs=args.epochs,
    max_steps=args.max_steps,
    learning_rate=args.learning_rate or (2e-4 if args.lora_r or FROM_SCRATCH else 2e-5),
    lr_scheduler_type="cosine",
    save_strategy="no",
    use_cpu=not has_gpu,
    bf16=has_gpu,
)
# Up to 16 micro-batches share each all-gather of the weights, as far as they fit in memory.
trainer = elastic.hf(transformers.Trainer, devices=args.devices, fsdp_max_micro_batches=16)(
    model=model,
    args=settings,
    train_dataset=data,
    processing_class=tokenizer,
    data_collator=transformers.DataCollatorForSeq2Seq(tokenizer),
)
trainer.train()
trainer.save_model()
