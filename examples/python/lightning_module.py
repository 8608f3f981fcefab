"""A LightningModule without Lightning's Trainer: elastic run --standalone 2 lightning_module.py

`fit` calls only the methods that are named below. Log in `on_step`: `self.log` needs a Trainer.
"""

import lightning
import torch
from torch import Tensor, nn

import elastic


class Autoencoder(lightning.LightningModule):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(64, 32), nn.GELU(), nn.Linear(32, 8))
        self.decoder = nn.Sequential(nn.Linear(8, 32), nn.GELU(), nn.Linear(32, 64))

    def training_step(self, batch: Tensor, batch_idx: int) -> Tensor:
        return nn.functional.mse_loss(self.decoder(self.encoder(batch)), batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=3e-3)


module = Autoencoder()
dtype = torch.bfloat16 if elastic.device().type == "cuda" else torch.float32
waves = torch.sin(torch.rand(512, 1) * torch.arange(64) / 8)
elastic.fit(
    module,
    module.configure_optimizers(),
    waves,
    lambda module, batch: module.training_step(batch.to(dtype), 0),
    epochs=4,
    global_batch_size=32,
    local_batch_size=8,
    shard=True,
    dtype=dtype,
    units=[module.encoder, module.decoder],
)
torch.save({"state_dict": module.state_dict()}, "autoencoder.pt")
