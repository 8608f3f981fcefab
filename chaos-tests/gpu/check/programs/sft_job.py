"""TRL's `SFTTrainer`: stock, with Liger, with Unsloth, or under `elastic.hf`."""

import json
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any

job = json.loads(Path(sys.argv[1]).read_text())
# Both must be imported before transformers.
if job.get("unsloth"):
    import unsloth
if job.get("devices"):
    import elastic

import peft  # noqa: E402
import torch  # noqa: E402
import transformers  # noqa: E402
import trl  # noqa: E402
from datasets import Dataset  # noqa: E402
from peft.helpers import disable_input_dtype_casting  # noqa: E402
from step_log import log_step  # noqa: E402

library: Any = transformers
trainers: Any = trl
is_on_gpu = torch.cuda.is_available() and not job.get("cpu")
LINEAR = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]


class StepLog(transformers.TrainerCallback):
    def on_log(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        if "loss" in (logs := others["logs"]):
            log_step(state.global_step, logs["loss"], logs["grad_norm"])

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_save = state.global_step == job.get("saved_step")

    def on_save(self, *_: Any, **__: Any) -> None:
        print("checkpoint saved")


class UnpaddedAttention:
    """libtorch's FlashAttention 2 over joined chats. flash-attn has no wheel on PyPI."""

    positions: Any = None

    def __call__(self, _: Any, *inputs: Any, **options: Any) -> tuple[torch.Tensor, None]:
        query, key, value = (one[0].transpose(0, 1).bfloat16() for one in inputs[:3])
        # All layers get the same positions, so the host waits for them once.
        if options["position_ids"] is not self.positions:
            self.positions = options["position_ids"]
            starts = (self.positions[0] == 0).nonzero()[:, 0].tolist()
            offsets = torch.tensor([0, *starts[1:], len(query)], dtype=torch.int32)
            self.offsets, self.longest = offsets.to(query.device), int(offsets.diff().max())
        chats = self.offsets, self.offsets, self.longest, self.longest
        output = torch.ops.aten._flash_attention_forward(
            query, key, value, *chats, 0.0, True, False, scale=options["scaling"]
        )
        return output[0][None], None


def load_with_unsloth() -> Any:
    model, _ = unsloth.FastLanguageModel.from_pretrained(
        job["model"],
        max_seq_length=job["arguments"]["max_length"],
        dtype=torch.bfloat16,
        load_in_4bit=job["nf4"],
        full_finetuning=not job["lora"],
        use_gradient_checkpointing=False,
    )
    if not job["lora"]:
        return model
    lora = job["lora"] | {"target_modules": LINEAR, "use_gradient_checkpointing": False}
    return unsloth.FastLanguageModel.get_peft_model(model, **lora)


def load() -> Any:
    # Trained weights are float32, as in the engine.
    options: Any = {"dtype": torch.bfloat16 if job.get("lora") and is_on_gpu else torch.float32}
    if is_on_gpu and not job.get("devices"):
        options["device_map"] = "cuda"
    if job.get("nf4"):
        options["quantization_config"] = library.BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=torch.bfloat16
        )
    if job.get("unpadded"):
        library.AttentionInterface.register("unpadded", UnpaddedAttention())
        options["attn_implementation"] = "unpadded"
    return library.AutoModelForCausalLM.from_pretrained(job["model"], **options)


def settings() -> Any:
    own = {"max_steps": job["steps"], "learning_rate": 2e-4 if job.get("lora") else 2e-5}
    own |= {"bf16": is_on_gpu, "use_cpu": not is_on_gpu, "use_liger_kernel": "liger" in job}
    own |= {"save_strategy": "no", "logging_steps": 1, "disable_tqdm": True, "report_to": "none"}
    own |= job["arguments"]
    if job.get("unpadded"):
        own |= {"padding_free": True, "max_length": None}
    if job.get("unpadded") or job.get("unsloth") or job.get("keeps_activations"):
        is_renamed = "activation_checkpointing" in trainers.SFTConfig.__dataclass_fields__
        own["activation_checkpointing" if is_renamed else "gradient_checkpointing"] = False
    return trainers.SFTConfig("saved", **own)


transformers.set_seed(0)
trainer_class, lora = trainers.SFTTrainer, None
if job.get("devices"):
    trainer_class = elastic.hf(trainer_class, devices=job["devices"], save_frozen_weights=False)
if job.get("lora") and not job.get("unsloth"):
    lora = peft.LoraConfig(task_type="CAUSAL_LM", **job["lora"])
chats = [json.loads(line) for line in Path(job["data"]).read_text().splitlines()]
trainer = trainer_class(
    model=load_with_unsloth() if job.get("unsloth") else load(),
    args=settings(),
    train_dataset=Dataset.from_list(chats),
    processing_class=library.AutoTokenizer.from_pretrained(job["model"]),
    peft_config=lora,
    callbacks=[] if job.get("devices") else [StepLog()],
)
# PEFT would widen each adapter's input to float32, and autocast would narrow it again.
is_tuned = job.get("liger") and lora
with disable_input_dtype_casting(trainer.model) if is_tuned else nullcontext():
    is_restart = job.get("saved_step") and any(Path("saved").glob("checkpoint-*"))
    trainer.train(resume_from_checkpoint=bool(is_restart) or None)
