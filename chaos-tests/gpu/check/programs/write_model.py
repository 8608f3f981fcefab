"""Saves a transformers model with random weights in bfloat16."""

import json
import sys
from pathlib import Path
from typing import Any

import torch
import transformers

job = json.loads(Path(sys.argv[1]).read_text())
library: Any = transformers
special = dict.fromkeys(["bos_token_id", "eos_token_id", "pad_token_id"], 0)
config = library.AutoConfig.for_model(**job["config"], **special)
torch.manual_seed(0)
# A CPU would take minutes to draw the weights of a large model.
is_large = config.hidden_size > 1024
with torch.device("cuda" if is_large else "cpu"):
    model = library.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
model.save_pretrained(job["folder"], max_shard_size="5GB")
