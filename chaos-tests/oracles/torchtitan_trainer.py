"""Moves a run from torchtitan 0.4.0's own Trainer to elastic and back, for each family.

    torchrun --nproc-per-node 2 torchtitan_trainer.py ELASTIC [RECIPE]...

The Trainer needs a GPU, so its attention kernel and memory statistics are replaced.
"""

import json
import math
import os
import subprocess
import sys
from collections import defaultdict
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from tokenizers import Tokenizer, models, pre_tokenizers
from torch import Tensor
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.fsdp import FSDPModule

# Every sequence is this document twice, so the order of the data does not matter.
DOCUMENT = [3, 1, 4, 1, 5, 9, 2, 6, 5, 3, 5, 8, 9, 7, 9, 0]
LENGTH = 2 * len(DOCUMENT)


def small(family: str, function: str) -> Any:
    """One of torchtitan's test recipes, with two narrow layers."""
    from torchtitan.components.checkpointer import CheckpointManager
    from torchtitan.config import Configurable

    recipe = getattr(import_module(f"torchtitan_recipes.tests.models.{family}"), function)(LENGTH)
    del recipe.model.layers[2:]
    recipe.model.local_compile_regions = []
    for path, node, _, _ in recipe.model.traverse(Configurable.Config, recurse=True):
        if path.endswith((".w13", ".w2")):
            setattr(node, "out_features" if path.endswith(".w13") else "in_features", 24)
        elif path.endswith(".aux_loss"):
            node.coeff = 0.1
    training = recipe.training
    training.num_tokens_per_microbatch_per_dp_rank = LENGTH
    training.num_tokens_per_train_step = 2 * LENGTH
    training.mixed_precision_param, training.disable_cuda_graphs = "float32", True
    recipe.hf_assets_path, recipe.debug.seed = "tokenizer", 1
    recipe.checkpointer = CheckpointManager.Config(interval=1, keep_latest_k=0)
    recipe.checkpointer.last_save_model_only = False
    recipe.optim.lr_scheduler.total_steps = 10
    recipe.optim.optimizer.optimizers[0].eps = 1e-6
    return recipe


def llama3() -> Any:
    return small("llama3", "llama3_debugmodel")


def qwen3() -> Any:
    return small("qwen3", "qwen3_debugmodel")


def qwen3_moe() -> Any:
    return small("qwen3", "qwen3_moe_debug")


def deepseek_v3() -> Any:
    return small("deepseek_v3", "deepseek_v3_debugmodel")


def gpt_oss() -> Any:
    recipe = small("gpt_oss", "gpt_oss_debugmodel")
    first = recipe.model.layers[0].attention
    first.sliding_window_size, first.inner_attention.window_size = 5, (4, 0)
    return recipe


def attention(self: Any, q_THK: Tensor, k_THK: Tensor, v_THV: Tensor, **options: Any) -> Any:
    heads = q_THK.shape[1]
    q, k, v = (it.repeat_interleave(heads // it.shape[1], 1) for it in (q_THK, k_THK, v_THV))
    at = torch.arange(len(q))
    document = torch.bucketize(at, options["attention_metadata"].cu_seq_q, right=True)
    back = at[:, None] - at
    sees = (document[:, None] == document) & (back >= 0) & (back <= self.window_size[0] % len(q))
    scores = torch.einsum("qhd,khd->hqk", q, k) * (options["scale"] or q.shape[2] ** -0.5)
    scores = scores.masked_fill(~sees, -math.inf)
    out, sinks = torch.einsum("hqk,khd->qhd", scores.softmax(2), v), options.get("out_transform")
    return sinks(out, scores.logsumexp(2).T) if sinks else out


def use_cpus() -> None:
    with patch("torch._utils._get_available_device_type", lambda: "cpu"):
        import_module("torchtitan.tools.utils")
    vars(torch.cpu).update(
        get_device_name=lambda *_: "CPU",
        get_device_properties=lambda *_: SimpleNamespace(name="CPU", total_memory=1),
        memory_stats=lambda *_: defaultdict(int),
        reset_peak_memory_stats=lambda: None,
        empty_cache=lambda: None,
    )
    patch("torchtitan.tools.utils.get_local_device", lambda: torch.device("cpu")).start()
    patch("torchtitan.models.common.attention.VarlenInnerAttention.forward", attention).start()
    # Its experts always compute in bfloat16, which would hide small differences.
    patch("torch.Tensor.bfloat16", lambda tensor: tensor).start()
    dist.init_process_group("gloo")


def write_data() -> None:
    tokenizer = Tokenizer(models.WordLevel({str(it): it for it in range(11)}, "10"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.add_special_tokens(["0"])
    os.makedirs("tokenizer")
    tokenizer.save("tokenizer/tokenizer.json")
    Path("tokenizer/tokenizer_config.json").write_text('{"eos_token": "0"}')
    os.makedirs("tests/assets/c4_test")
    record = json.dumps({"text": " ".join(map(str, DOCUMENT[:-1]))})
    Path("tests/assets/c4_test/data.json").write_text(f"{record}\n" * 2000)


def train(recipe: Any, folder: str) -> None:
    """Up to step 4, from the folder's latest checkpoint."""
    from torchtitan.components.data.types import TokenizedTrainingMicrobatch

    ids = torch.tensor(DOCUMENT * 2)
    batch = TokenizedTrainingMicrobatch(
        input=ids,
        labels=ids.roll(-1),
        positions=torch.arange(LENGTH) % len(DOCUMENT),
        padding_mask=ids < 0,
        loss_token_counts=torch.tensor(LENGTH),
        routing_token_counts=torch.tensor([LENGTH]),
    )
    recipe.dump_folder, recipe.checkpointer.exclude_from_loading = folder, ["dataloader"]
    dist.barrier()
    # It holds the meshes of the previous Trainer.
    import_module("torch.distributed.tensor.debug")._clear_sharding_prop_cache()
    trainer = recipe.build()
    for module in trainer.engine.model_parts[0].modules():
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # Gloo has no PREMUL_SUM.
    trainer.engine.load_checkpoint()
    while trainer.engine.num_completed_steps < 4:
        trainer.train_step(trainer.microbatch_generator([batch]))
        trainer.engine.save_checkpoint()
    trainer.close()


def elastic(line: str) -> str:
    """Without torchrun's variables, which would make it a node of this job."""
    env = {key: it for key, it in os.environ.items() if key.startswith(("ELASTIC", "HOME", "PATH"))}
    env["ELASTIC_PYTHON"] = sys.executable
    return subprocess.check_output([sys.argv[1], *line.split()], text=True, env=env)


def tensors(folder: str, step: int) -> dict[str, Tensor]:
    dcp_to_torch_save(f"{folder}/checkpoint/step-{step}", "state.pt")
    state = torch.load("state.pt", weights_only=False)
    assert state["train_state"]["step"] == state["lr_scheduler"]["last_epoch"] == step
    return {key: it for key, it in (state | state["optimizer"]).items() if isinstance(it, Tensor)}


def check(name: str) -> None:
    """elastic takes step 3 of 4."""
    train(globals()[name](), f"{name}/alone")
    if dist.get_rank() == 0:
        Path(f"{name}.toml").write_text(elastic(f"config import {__file__}:{name}"))
        elastic(
            f"run --standalone 1 {name}.toml --dump-folder {name}/ours --training.steps 3 "
            "--training.dataset_path tests/assets/c4_test "
            f"--checkpoint.initial_load_path {name}/alone/checkpoint/step-2 "
            "--checkpoint.initial_load_model_only=false"
        )
        for step in ("checkpoint/step-2", "checkpoint/step-3"):
            elastic(f"ckpt to-torchtitan {name}/ours/{step} {name}/back/{step}")
    train(globals()[name](), f"{name}/back")
    if dist.get_rank() == 0:
        assert not Path(f"{name}/back/checkpoint/step-1").exists()
        start = tensors(f"{name}/alone", 2)
        torch.testing.assert_close(tensors(f"{name}/back", 2), start, rtol=0, atol=0)
        alone, back = tensors(f"{name}/alone", 4), tensors(f"{name}/back", 4)
        # Relative to how far the two steps have moved each tensor.
        error, worst = max(
            (float(it.dist(back[key]) / (it.dist(start[key]) + 1e-30)), key)
            for key, it in alone.items()
        )
        assert error < 1e-3 and all(it.isfinite().all() for it in back.values()), (worst, error)
        print(f"{name}: {len(alone)} tensors agree, {worst} within {error:.1e}", flush=True)


if __name__ == "__main__":
    use_cpus()
    if dist.get_rank() == 0:
        write_data()
    for name in sys.argv[2:] or ["llama3", "qwen3", "qwen3_moe", "deepseek_v3", "gpt_oss"]:
        check(name)
    dist.barrier()
    dist.destroy_process_group()
