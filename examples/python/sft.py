"""TRL's SFTTrainer with one changed line.

elastic run --standalone 2 sft.py --parallelism.sharding auto
"""

from datasets import Dataset
from trl.trainer.sft_config import SFTConfig
from trl.trainer.sft_trainer import SFTTrainer

import elastic

sums = [(a, b) for a in range(10) for b in range(10)]
data = Dataset.from_list([{"prompt": f"{a} + {b} =", "completion": f" {a + b}"} for a, b in sums])
args = SFTConfig(
    output_dir="outputs/sft",
    max_steps=4,
    per_device_train_batch_size=2,
    logging_steps=1,
    pad_to_multiple_of=None,
    use_cpu=elastic.device().type == "cpu",
    bf16=elastic.device().type == "cuda",
)

# Was: trainer = SFTTrainer(...), launched on 2 devices.
trainer = elastic.hf(SFTTrainer, devices=2)(
    model="HuggingFaceTB/SmolLM2-135M-Instruct", args=args, train_dataset=data
)
trainer.train()
trainer.save_model()
