"""Flow matching with a tiny Flux from diffusers: elastic run --standalone 4 flux.py"""

import torch
from diffusers import FluxTransformer2DModel
from torch.optim.swa_utils import AveragedModel

import elastic

device = elastic.device()
# Random stand-ins for the outputs of the VAE (4 x 4 patches) and of the text encoder.
data = [{"latents": torch.randn(16, 4), "text": torch.randn(4, 32)} for _ in range(256)]
positions = torch.tensor([(0.0, y, x) for y in range(4) for x in range(4)], device=device)
model = FluxTransformer2DModel(  # type: ignore[no-untyped-call, attr-defined]
    in_channels=4,
    num_layers=1,
    num_single_layers=1,
    num_attention_heads=2,
    attention_head_dim=16,
    joint_attention_dim=32,
    pooled_projection_dim=32,
    axes_dims_rope=(4, 4, 8),
).to(device)
ema = AveragedModel(model, device, avg_fn=lambda average, new, _: average.lerp(new, 0.01))


def loss(model: torch.nn.Module, batch: dict[str, torch.Tensor]) -> torch.Tensor:
    latents, text = batch["latents"], batch["text"]
    noise, time = torch.randn_like(latents), torch.rand(len(latents), device=device)
    with torch.autocast("cuda", torch.bfloat16, enabled=latents.is_cuda):
        velocity = model(
            hidden_states=latents.lerp(noise, time[:, None, None]),
            encoder_hidden_states=text,
            pooled_projections=text.mean(1),
            timestep=time,
            img_ids=positions,
            txt_ids=text.new_zeros(text.shape[1], 3),
        ).sample
        return torch.nn.functional.mse_loss(velocity, noise - latents)


elastic.fit(
    model,
    torch.optim.AdamW(model.parameters(), lr=1e-3),
    data,
    loss,
    steps=200,
    global_batch_size=8,
    local_batch_size=2,
    state={"ema": ema},
    after_update=lambda step: ema.update_parameters(model),
)
