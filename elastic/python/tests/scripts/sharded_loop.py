"""A sharded Accelerate loop with a teacher, which evaluates and saves after each epoch."""

import torch
from transformers import LlamaConfig, LlamaForCausalLM

import elastic

accelerator = elastic.Accelerator(devices=3, shard=True, mixed_precision="bf16")
sizes = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2}
config = LlamaConfig(vocab_size=32, num_hidden_layers=3, **sizes)
model, teacher = LlamaForCausalLM(config), LlamaForCausalLM(config)
optimizer = torch.optim.AdamW(model.parameters())
loader = torch.utils.data.DataLoader(torch.randint(32, (16, 8)), 2)
model, teacher, optimizer, loader = accelerator.prepare(model, teacher, optimizer, loader)
assert not any(parameter.is_cuda for parameter in model.parameters())

for epoch in accelerator.epochs(2):
    for ids in loader:
        with torch.no_grad():
            target = teacher(ids).logits
        output = model(ids, labels=ids)
        accelerator.backward(output.loss + (output.logits - target).square().mean())
        accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        for mean, weight in zip(teacher.parameters(), model.parameters(), strict=True):
            mean.data.lerp_(weight.data, 0.01)
    with torch.no_grad():
        assert model(ids).logits.is_cuda
    accelerator.save_state(f"epoch-{epoch}")
accelerator.unwrap_model(model).save_pretrained("result")
