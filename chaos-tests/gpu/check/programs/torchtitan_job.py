"""torchtitan's own trainer, on a Llama of the job's shape."""

import json
import sys
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from step_log import log_step
from torch.distributed.device_mesh import init_device_mesh
from torchtitan.config import ConfigManager
from torchtitan.models import llama3
from torchtitan.models.llama3.infra.parallelize import apply_fsdp
from torchtitan.protocols.train_spec import register_train_spec
from torchtitan.tools.logging import init_logger
from torchtitan.train import Trainer


def parallelize(model: Any, *others: Any) -> Any:
    """On one GPU, torchtitan would use autocast, and keep its activations in float32."""
    model = llama3.parallelize_llama(model, *others)
    mesh = init_device_mesh("cuda", (1,))
    apply_fsdp(model, mesh, torch.bfloat16, torch.float32, False, False, "never")
    return model


job = json.loads(Path(sys.argv[1]).read_text())
sizes = {key: job["shape"][key] for key in ("dim", "n_layers", "n_heads", "n_kv_heads")}
# torchtitan rounds a smaller width up to a multiple of this one.
widths = {"ffn_dim_multiplier": None, "multiple_of": job["shape"]["hidden_dim"]}
shape = replace(llama3.llama3_args["8B"], vocab_size=job["shape"]["vocab_size"], **sizes, **widths)
spec = replace(llama3.get_train_spec(), model_args={"job": shape}, parallelize_fn=parallelize)
register_train_spec("check", spec)
init_logger()
arguments = ["--model.name=check", "--model.flavor=job", *job["arguments"]]
trainer = Trainer(ConfigManager().parse_args(arguments))
trainer.maybe_enable_amp = nullcontext()
trainer.metrics_processor.log = lambda step, loss, _, norm, **__: log_step(step, loss, norm)
trainer.train()
