"""The host's CPU time for a LoRA step of one micro-batch, with and without `elastic.hf`.

Usage: python host_time.py. The layers are narrow, so nearly all of the time is Python's and the
dispatcher's, which a GPU does not shorten.
"""

from turns import compare, edited

STOCK = """
import peft, torch, transformers
config = transformers.LlamaConfig(
    vocab_size=64, hidden_size=16, intermediate_size=32, num_hidden_layers=32, num_attention_heads=2
)
lora = peft.LoraConfig(r=2, target_modules="all-linear", task_type="CAUSAL_LM")
model = peft.get_peft_model(transformers.LlamaForCausalLM(config), lora)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (5000, 8))]
args = transformers.TrainingArguments(
    "out", per_device_train_batch_size=1, use_cpu=True, save_strategy="no", disable_tqdm=True
)
trainer = transformers.Trainer(model, args, train_dataset=rows)
trainer.train()
"""


def under_elastic(options: str) -> str:
    wrapped = f"elastic.hf(transformers.Trainer{options})("
    return "import elastic" + edited(STOCK, {"transformers.Trainer(": wrapped})


if __name__ == "__main__":
    ours = {"elastic.hf": under_elastic(""), "shard=False": under_elastic(", shard=False")}
    compare({"stock": STOCK} | ours, steps=60, clock="process_time")
