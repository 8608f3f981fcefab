"""One layer with Gemma 3's heads on padded batches. Afterwards it makes 1,000 empty tensors."""

import os
import sys

import torch
import transformers

import elastic

if "own_mode" in sys.argv:
    torch.use_deterministic_algorithms(True)
config = transformers.Gemma3TextConfig(
    hidden_size=64, intermediate_size=64, num_hidden_layers=1, vocab_size=64, sliding_window=1024
)
model = transformers.Gemma3ForCausalLM(config).to(elastic.device(), torch.bfloat16)
mask = (torch.arange(4096) < 3000).long()

elastic.fit(
    model,
    torch.optim.SGD(model.parameters()),
    [mask] * 4,
    lambda model, mask: model(mask, attention_mask=mask, labels=mask, use_cache=False).loss,
    steps=2,
    global_batch_size=1,
    local_batch_size=1,
)

for _ in range(1000):
    torch.empty(8, device=elastic.device())
from triton.runtime import Autotuner  # noqa: E402

print("the autotuner is from", Autotuner._bench.__module__)
print("the workspace is", os.environ.get("CUBLAS_WORKSPACE_CONFIG"))
