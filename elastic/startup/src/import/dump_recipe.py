"""Evaluates a recipe of torchtitan 0.4.0, and prints elastic's keys as JSON for recipe.rs."""

import dataclasses
import importlib.metadata
import json
import math
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

FAMILIES = {"Llama3": "llama3", "Qwen3": "qwen3", "DeepSeekV3": "deepseek_v3", "GptOss": "gpt_oss"}
# The modules that the engine has, apart from RoPE and the activation, which go with the family.
MODULES = (
    rf"({'|'.join(FAMILIES)})(Model|TransformerBlock|Attention|Router|GroupedLinear)|Embedding|MoE"
    r"|((Async)?(Column|Row)Parallel|QKV|Grouped|HiMidLo)?Linear|RMSNorm|DenseFeedForward"
    r"|(GQ|DeepSeekMLA|(AllGatherKV|Ulysses)?(MLA(Flex)?|((SlidingWindow)?Flex|Varlen)Inner))Attention"
    r"|RoutedExperts|\w+TokenDispatcher|TokenChoiceTopKRouter|Softmax|Sigmoid|\w+LoadBalanceLoss"
)
# By the end of a path: our section, and the fields that it has, as NAME or THEIRS:OURS.
FIELDS = {
    "": ("model", "hf_assets_path"),
    "model": ("model", "dim vocab_size enable_weight_tying"),
    "tok_embeddings": ("model", "padding_idx"),
    "attention": ("model", "n_heads q_lora_rank kv_lora_rank qk_rope_head_dim v_head_dim "
        "mscale:yarn_mscale mscale:yarn_mscale_all_dim sliding_window_size:sliding_window"),
    "qkv_linear": ("model", "n_kv_heads head_dim"),
    "rope": ("model", "theta:rope_theta"),
    "feed_forward.w2": ("model", "in_features:hidden_dim"),
    "routed_experts.w2": ("model", "in_features:moe_inter_dim"),
    "router": ("model", "num_experts top_k route_norm route_scale"),
    "optim": ("training", "max_norm"),
    "lr_scheduler": ("lr_scheduler", "warmup_steps total_steps decay_ratio decay_type "
        "min_lr_factor"),
    "training": ("training", "steps max_context_length:seq_len mixed_precision_param "
        "enable_cpu_offload"),
    "debug": ("training", "seed"),
    "parallelism": ("parallelism", "data_parallel_replicate_degree data_parallel_shard_degree "
        "fsdp_reshard_after_forward tensor_parallel_degree context_parallel_degree "
        "expert_parallel_degree pipeline_parallel_degree pipeline_parallel_schedule "
        "pipeline_parallel_layers_per_stage"),
    "checkpointer": ("checkpoint", "interval keep_latest_k async_mode export_dtype last_save_in_hf "
        "last_save_model_only initial_load_path initial_load_model_only initial_load_in_hf"),
    "metrics": ("metrics", "log_freq enable_tensorboard enable_wandb"),
}  # fmt: skip
SCALING = {
    "none": "",
    "llama": "scaling_factor:rope_scaling_factor low_freq_factor:rope_low_freq_factor "
    "high_freq_factor:rope_high_freq_factor original_max_position_embeddings:rope_original_seq_len",
    "yarn": "rope_factor:yarn_factor original_seq_len:yarn_original_seq_len "
    "beta_fast:yarn_beta_fast beta_slow:yarn_beta_slow truncate:yarn_truncate",
}
# Fields that follow from the others, or that only choose kernels.
DERIVED = (
    r"model\..*\b(param_init|sharding_config|num_linears|n_kv_heads|head_dim|num_experts|"
    r"window_size|backward_mode|inplace_wgrad_accum)|loss.*global_vocab_size|.*cuda_graphs?"
)


class Refused(Exception):
    pass


class Import:
    def __init__(self, recipe: Any) -> None:
        self.keys: dict[str, Any] = {}
        self.taken: set[tuple[int, str]] = set()
        self.skipped = ["dataloader: set training.dataset_path to its files"]
        if any("Chat" in kind(node) for _, node in walk(recipe.dataloader, "")):
            self.skipped.append("its chat processor: set sft.enable to train on conversations")
        self.model(recipe.model)
        for path, node in walk(recipe, ""):
            for end, (section, fields) in FIELDS.items():
                if f".{path}".endswith(f".{end}"):
                    self.copy(node, section, fields)
        if self.keys.get("lr_scheduler.total_steps", math.inf) < recipe.training.steps:
            raise Refused("lr_scheduler.total_steps is below training.steps: make them equal")
        self.batch(recipe.training, recipe.parallelism)
        self.optimizer(recipe.optim.optimizer.optimizers)
        remat = self.take(recipe, "activation_remat")
        mode = "none" if remat is None else "selective" if remat.save_regions else "full"
        self.set("activation_checkpoint", mode=mode)
        if mode == "selective":
            self.set("activation_checkpoint", selective_ac_option="op")
        self.list_rest(recipe)

    def take(self, node: Any, field: str) -> Any:
        self.taken.add((id(node), field))
        return getattr(node, field, None)

    def set(self, section: str, **values: Any) -> None:
        for name, value in values.items():
            key = f"{section}.{name}"
            if value is not None and self.keys.setdefault(key, value) != value:
                raise Refused(f"{key} is both {self.keys[key]} and {value}: give all layers one")

    def copy(self, node: Any, section: str, fields: str) -> None:
        for names in (field.split(":") for field in fields.split()):
            self.set(section, **{names[-1]: self.take(node, names[0])})

    def model(self, model: Any) -> None:
        name = FAMILIES.get(kind(model).removesuffix("Model"))
        rope = "ComplexRoPE" if name in ("llama3", "deepseek_v3") else "CosSinRoPE"
        known = f"{MODULES}|{rope}|{'Clamped' * (name == 'gpt_oss')}SwiGLU"
        for path, node in walk(model, "model"):
            is_stock = type(node).__module__.startswith("torchtitan.")
            if not (is_stock and re.fullmatch(known, kind(node))):
                raise Refused(
                    f"{path} is a {kind(node)}, which the built-in engine lacks: remove it from "
                    "the recipe, or run torchtitan itself with `elastic torchrun`"
                )
            # The norms inside latent attention have a fixed epsilon.
            if kind(node) == "RMSNorm" and not path.endswith((".q_norm", ".kv_norm")):
                self.copy(node, "model", "eps:norm_eps")
            elif kind(node) == "RMSNorm" and node.eps == 1e-6:
                self.take(node, "eps")
            elif name == "gpt_oss" and path != "model.lm_head":
                self.take(node, "bias")
        sparse = [at for at, it in enumerate(model.layers) if kind(it.feed_forward) == "MoE"]
        for at in sparse:
            self.experts(model.layers[at].feed_forward, sparse)
        attentions = [layer.attention for layer in model.layers]
        for it in attentions:
            self.attention(it, name)
        sliding = [at for at, it in enumerate(attentions) if self.take(it, "sliding_window_size")]
        self.set("model", sliding_layers=indexes(sliding), moe_layers=indexes(sparse))
        name = "qwen3_moe" if name == "qwen3" and sparse else name
        self.set("model", name=name, n_layers=len(model.layers), attn_mask_type="block_causal")
        # Turn off what a flavor may have and the recipe has not.
        off = {"model.rope_scaling_factor": 1, "model.yarn_factor": 1}
        off |= {} if sliding else {"model.sliding_window": 0}
        self.keys = off | ({} if sparse else {"model.num_experts": 0}) | self.keys

    def attention(self, it: Any, name: str | None) -> None:
        window = getattr(it.inner_attention, "window_size", (-1, 0))
        has_window = name != "gpt_oss" and window != (-1, 0)
        if not it.rope or has_window or bool(self.take(it, "qk_norm")) != (name == "qwen3"):
            raise Refused(f"a layer's rope, window_size or qk_norm is not {name}'s: restore it")
        self.copy(it.rope, "model", SCALING[self.take(it.rope, "scaling")])
        if name == "deepseek_v3":
            head_dim = self.take(it, "qk_nope_head_dim") + it.qk_rope_head_dim
            self.set("model", head_dim=head_dim, n_kv_heads=it.n_heads)
        elif name != "gpt_oss" and it.rope.scaling == "yarn":
            # Equal values cancel: torchtitan does not scale these families' attention.
            self.set("model", yarn_mscale=1, yarn_mscale_all_dim=1)

    def experts(self, moe: Any, layers: list[int]) -> None:
        router, width = moe.router, moe.routed_experts.w2.in_features
        if kind(router.aux_loss).startswith("BatchWise"):
            self.skipped.append(f"{kind(router.aux_loss)}: the load is counted per micro-batch")
        shared = moe.shared_experts.w2.in_features if moe.shared_experts else 0
        self.set(
            "model",
            score_func=kind(router.score_func).lower(),
            num_expert_groups=self.take(router, "num_expert_groups") or 1,
            num_limited_groups=self.take(router, "num_limited_groups") or 1,
            num_shared_experts=f"{shared / width:g}",
            load_balance_coeff=self.take(moe, "load_balance_coeff") or 0,
            # torchtitan sums over layers, and divides the load by top_k.
            aux_loss_coeff=(self.take(router.aux_loss, "coeff") or 0) * len(layers) / router.top_k,
        )

    def batch(self, training: Any, mesh: Any) -> None:
        def sequences(field: str) -> int:
            tokens, length = self.take(training, field), training.max_context_length
            if tokens % length:
                raise Refused(f"training.{field} = {tokens}: make it a multiple of {length}")
            return int(tokens // length)

        local = sequences("num_tokens_per_microbatch_per_dp_rank")
        self.set("training", local_batch_size=local)
        degree = mesh.data_parallel_replicate_degree * mesh.data_parallel_shard_degree
        if is_pipelined := mesh.pipeline_parallel_degree > 1:
            local *= self.take(mesh, "num_pp_microbatches")
        if training.num_tokens_per_train_step > 0:
            self.set("training", global_batch_size=sequences("num_tokens_per_train_step"))
        elif degree > 0:
            self.set("training", global_batch_size=local * degree)
        elif is_pipelined:
            self.skipped.append(f"the batch: set training.global_batch_size to {local} × DP")

    def optimizer(self, optimizers: list[Any]) -> None:
        *groups, last = optimizers
        if kind(last) not in ("Adam", "AdamW"):
            raise Refused(f"the last optimizer is {kind(last)}: import it with Adam or AdamW")
        beta1, beta2 = self.take(last, "betas")
        self.set("optimizer", name=kind(last), beta1=beta1, beta2=beta2)
        self.copy(last, "optimizer", "lr eps weight_decay")
        self.skipped += [
            f"{kind(it)} for {it.pattern}: set optimizer.param_groups" for it in groups
        ]

    def list_rest(self, recipe: Any) -> None:
        """Lists the other settings, unless they have their defaults."""
        for path, node in walk(recipe, ""):
            is_plain = kind(node) in ("ChunkedLossWrapper", "CrossEntropyLoss")
            is_lost = re.fullmatch(r"loss(\.loss_fn)?|validator|optim\.ema", path) and not is_plain
            if is_lost or not type(node).__module__.startswith("torchtitan."):
                self.skipped.append(f"{path or 'the trainer'} = {kind(node)}")
            for field in dataclasses.fields(node):
                key, value = f"{path}.{field.name}".lstrip("."), getattr(node, field.name)
                factory = field.default_factory
                default = field.default if factory is dataclasses.MISSING else factory()
                is_known = (id(node), field.name) in self.taken or re.fullmatch(DERIVED, key)
                if not (
                    is_known or any(walk(value, "")) or default in (dataclasses.MISSING, value)
                ):
                    self.skipped.append(re.sub(r"layers\.\d+", "layers.*", f"{key} = {value!r}"))


def walk(node: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(node, list):
        for index, item in enumerate(node):
            yield from walk(item, f"{path}.{index}")
    elif dataclasses.is_dataclass(node) and not path.endswith(("sharding_config", "dataloader")):
        yield path.lstrip("."), node
        for field in dataclasses.fields(node):
            yield from walk(getattr(node, field.name), f"{path}.{field.name}")


def kind(node: Any) -> str:
    return type(node).__qualname__.removesuffix(".Config")


def indexes(layers: list[int]) -> str | None:
    return ",".join(map(str, layers)) or None


def convert(module: str, function: str) -> tuple[dict[str, str], list[str]]:
    version = next((it.version for it in importlib.metadata.distributions(name="torchtitan")), None)
    if not version or not version.startswith("0.4."):
        raise Refused(
            f"{sys.executable} has {f'torchtitan {version}' if version else 'no torchtitan'}: set "
            "ELASTIC_PYTHON to a Python with torchtitan 0.4.0"
        )
    if module.endswith(".py"):
        sys.path.insert(0, str(Path(module).parent))
        module = Path(module).stem
    try:
        from torchtitan.config.loader import ConfigLoader
        from torchtitan.config.override import apply_overrides

        recipe = ConfigLoader().load([f"--module={module}", f"--config={function}"])
    except (ImportError, TypeError, ValueError) as error:
        raise Refused(f"torchtitan {version} cannot load it: {error}") from error
    if not hasattr(recipe, "dataloader"):
        raise Refused(f"it configures a {kind(recipe)}: name a recipe for the Trainer")
    if recipe.override.imports:
        apply_overrides(recipe.override, recipe)
    done = Import(recipe)
    keys = {key: it if isinstance(it, str) else str(it).lower() for key, it in done.keys.items()}
    return keys, [" ".join(line.split()) for line in dict.fromkeys(done.skipped)]


if __name__ == "__main__":
    # The recipe may print.
    with os.fdopen(os.dup(1), "w") as answer:
        os.dup2(2, 1)
        try:
            json.dump({"Ok": convert(*sys.argv[1:])}, answer)
        except Refused as error:
            json.dump({"Err": str(error)}, answer)
