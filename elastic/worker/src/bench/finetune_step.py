"""The side of transformers and peft in `elastic bench finetune`; group.rs has the protocol.

Usage: finetune_step.py FOLDER LORA_RANK SEQ_LEN
"""

import json
import sys
import time
from pathlib import Path

import peft
import torch
import transformers


def status(key: str) -> int:
    """A size in /proc/self/status, in bytes."""
    return int(Path("/proc/self/status").read_text().split(f"{key}:")[1].split()[0]) << 10


def main() -> None:
    folder, rank, seq_len = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    torch.set_num_threads(1)
    config = transformers.AutoConfig.from_pretrained(folder)
    architecture = transformers.MODEL_FOR_CAUSAL_LM_MAPPING[type(config)]
    versions = f"transformers {transformers.__version__}"
    print(json.dumps(f"{versions}, peft {peft.__version__}" if rank else versions), flush=True)
    sys.stdin.readline()

    before = status("RssAnon")
    model = architecture(config)  # type: ignore[operator]
    if rank:
        lora = peft.LoraConfig(r=rank, lora_alpha=16, target_modules=["q_proj", "v_proj"])
        model = peft.get_peft_model(model, lora)
    trained = [weight for weight in model.train().parameters() if weight.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=1e-5, fused=True)
    for line in sys.stdin:
        for _ in range(int(line)):
            ids = torch.randint(config.vocab_size, (1, seq_len))
            model(ids, labels=ids, use_cache=False).loss.backward()
            torch.nn.utils.clip_grad_norm_(trained, 1.0)
            start = time.perf_counter()
            optimizer.step()
            optimizer.zero_grad()
        update = time.perf_counter() - start
        memory = max(0, status("VmHWM") - status("RssFile") - before)
        print(json.dumps({"update": update, "memory": memory}), flush=True)


if __name__ == "__main__":
    main()
