"""A character-level GPT with a hand-written loop, in the style of nanoGPT.

`diff nanogpt_plain.py nanogpt.py` shows the port to `elastic.steps`. Pass a text file to train on.
"""

import math
import sys
from pathlib import Path

import torch
from torch import Tensor, nn

max_iters, eval_interval, eval_iters = 60, 20, 8
batch_size, accumulation, block_size, width = 4, 4, 32, 64

torch.manual_seed(1337)
device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
text = torch.tensor(list(Path(sys.argv[1] if sys.argv[1:] else torch.__file__).read_bytes()))
split = len(text) * 9 // 10
train_data, val_data = (part.unfold(0, block_size + 1, 1) for part in (text[:split], text[split:]))


class GPT(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.wte, self.wpe = nn.Embedding(256, width), nn.Embedding(block_size, width)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 4, 4 * width, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.ln_f, self.lm_head = nn.LayerNorm(width), nn.Linear(width, 256)

    @torch.autocast(device.type, torch.bfloat16, enabled=device.type == "cuda")  # type: ignore[untyped-decorator]
    def forward(self, rows: Tensor) -> Tensor:
        x = self.wte(rows[:, :-1]) + self.wpe.weight
        mask = nn.Transformer.generate_square_subsequent_mask(block_size, rows.device)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        logits = self.lm_head(self.ln_f(x))
        return nn.functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


model = GPT().to(device)
optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), weight_decay=0.1)


def get_batch(data: Tensor) -> Tensor:
    return data[torch.randint(len(data), (batch_size,))].to(device)


def get_lr(it: int) -> float:
    return 3e-3 * min((it + 1) / 10, 0.55 + 0.45 * math.cos(math.pi * it / max_iters))


@torch.no_grad()
def estimate_loss() -> float:
    model.eval()
    losses = [model(get_batch(val_data)) for _ in range(eval_iters)]
    model.train()
    return torch.stack(losses).mean().item()


def save_checkpoint() -> None:
    checkpoint = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    torch.save(checkpoint | {"iter_num": iter_num, "val_loss": val_loss}, "ckpt.pt")


best: dict[str, float] = {}
for iter_num in range(max_iters + 1):
    for group in optimizer.param_groups:
        group["lr"] = get_lr(iter_num)
    if iter_num % eval_interval == 0:
        val_loss = estimate_loss()
        print(f"step {iter_num}: val loss {val_loss:.4f}")
        if val_loss < best.get("val_loss", math.inf):
            best["val_loss"] = val_loss
            save_checkpoint()
    for _ in range(accumulation):
        (model(get_batch(train_data)) / accumulation).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
