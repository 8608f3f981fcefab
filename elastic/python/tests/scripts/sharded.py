"""Trains the irregular model with sharding, and checks how many of its layers a rank has."""

import sys
from pathlib import Path

import torch

import elastic

sys.path.append(str(Path(__file__).parents[1]))
from irregular import Model, loss, optimizers

model = Model()
# The storage of each layer's weights, once a pass has shown it.
storages: dict[object, torch.UntypedStorage] = {}


def count_layers(layer: torch.nn.Module, _: object) -> None:
    storages[layer] = layer.get_parameter("stacked").untyped_storage()
    # A rank whose shard is the whole model computes on its frozen weights, and keeps the others.
    is_whole = not layer.get_parameter("table").untyped_storage().resizable()
    assert is_whole or sum(storage.nbytes() > 0 for storage in storages.values()) <= 3


hooks = [layer.register_forward_pre_hook(count_layers) for layer in model.layers]
both, data = optimizers(model), torch.randint(40, (64, 6))
elastic.fit(
    model,
    both,
    data,
    loss,
    steps=20,
    global_batch_size=10,
    local_batch_size=2,
    scheduler=torch.optim.lr_scheduler.StepLR(both[0], 7, 0.5),
    max_norm=0.5,
    validation=data[:7],
    validation_freq=6,
    shard=True,
    on_end=lambda: torch.save(model.state_dict(), "model.pt"),
)
