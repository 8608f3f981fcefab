"""Random `Trainer` programs, and everything that a run of one leaves behind."""

import json
import os
import random
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers as hf
from safetensors.torch import load_file

TIMES = ("runtime", "per_second", "preparation_time")
HEADS = ["causal", "tied", "classifier", "tagger", "seq2seq", "lora", "experts"]
# A program takes one of each row, or none.
ARGUMENTS: list[list[dict[str, Any]]] = [
    [{"num_train_epochs": 1.5}, {"max_steps": 7}],
    [{"gradient_accumulation_steps": 2}, {"gradient_accumulation_steps": 3}],
    [{"lr_scheduler_type": "cosine", "warmup_steps": 2}, {"lr_scheduler_type": "constant"}],
    [{"optim": "sgd"}, {"optim": "adamw_torch", "weight_decay": 0.1}, {"optim": "adafactor"}],
    [{"max_grad_norm": 0.0}, {"max_grad_norm": 0.1}],
    [{"logging_steps": 3, "logging_first_step": True}, {"logging_strategy": "epoch"}],
    [{"seed": 7}, {"data_seed": 3}, {"train_sampling_strategy": "sequential"}],
    [{"dataloader_drop_last": True}, {"dataloader_num_workers": 1}],
    [{"label_smoothing_factor": 0.1}, {"gradient_checkpointing": True}],
    [{"include_num_input_tokens_seen": "all"}, {"eval_on_start": True}],
    [{"include_for_metrics": ["inputs", "loss"]}, {"batch_eval_metrics": True}],
    [{"save_total_limit": 1}, {"save_only_model": True}, {"eval_accumulation_steps": 1}],
    [
        {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True},
        {"eval_steps": 2, "save_steps": 4, "load_best_model_at_end": True},
        {"save_strategy": "best", "metric_for_best_model": "score"},
        {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 0}},
    ],
]


def model_of(head: str) -> Any:
    api: Any = hf
    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2}
    torch.manual_seed(0)
    if head in ("classifier", "tagger"):
        config = api.BertConfig(**sizes, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
        kind = "Sequence" if head == "classifier" else "Token"
        return getattr(hf, f"BertFor{kind}Classification")(config)
    if head == "seq2seq":
        sizes = {"vocab_size": 16, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 2}
        config = api.T5Config(**sizes, num_heads=2, dropout_rate=0.0, decoder_start_token_id=0)
        return api.T5ForConditionalGeneration(config)
    if head == "experts":
        config = api.MixtralConfig(**sizes, num_local_experts=2, output_router_logits=True)
        config.keys_to_ignore_at_inference = ["aux_loss", "router_logits"]
        return api.MixtralForCausalLM(config)
    model = api.LlamaForCausalLM(api.LlamaConfig(**sizes, tie_word_embeddings=head == "tied"))
    if head == "lora":
        import peft

        return peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM"))
    return model


def rows(head: str, count: int) -> list[dict[str, Any]]:
    found, rng = [], random.Random(count)
    for row in range(count):
        ids = [rng.randrange(2, 16) for _ in range(6)]
        labels = [id % 2 if head == "tagger" else id for id in ids[: 6 - row % 3]]
        labels += [-100] * (row % 3)
        found.append({"input_ids": ids, "labels": ids[0] % 2 if head == "classifier" else labels})
    return found


def metrics(found: Any, compute_result: bool = True) -> dict[str, float]:
    values = torch.as_tensor(found.predictions).flatten(1).float().square().mean(1)
    score = float(values @ torch.arange(1.0, len(values) + 1))
    return {"score": score, "rows": len(found.label_ids), "is_last": compute_result}


class Callback(hf.TrainerCallback):
    """Records the events, and at step 2 does what `act` names."""

    def __init__(self, act: str) -> None:
        self.act, self.events = act, list[Any]()
        inner = {"on_pre_optimizer_step", "on_optimizer_step", "on_substep_end"} - {act}
        for name in vars(hf.TrainerCallback).keys() - inner:
            if name.startswith("on_"):
                setattr(self, name, lambda *args, name=name, **kw: self.on(name, *args, **kw))

    def on(self, name: str, args: Any, state: Any, control: Any, model: Any, **rest: Any) -> None:
        self.events.append([name, state.global_step, state.epoch, dict(vars(control))])
        if name == "on_pre_optimizer_step":
            [p for p in model.parameters() if p.grad is not None][-1].grad.neg_()
        if (name, state.global_step) != ("on_step_end", 2):
            return
        if self.act.startswith("should_"):
            setattr(control, self.act, True)
        elif self.act == "freeze":
            [p for p in model.parameters() if p.requires_grad][-1].requires_grad_(False)
        elif self.act == "learning rate":
            rest["optimizer"].param_groups[0]["lr"] *= 3
        elif self.act == "use the model":
            model.save_pretrained(f"{args.output_dir}/own")
            ids = torch.tensor([[2, 3]])
            more = {"decoder_input_ids": ids} if model.config.is_encoder_decoder else {}
            self.events.append(model(input_ids=ids, **more).logits.tolist())


ACTS = ["should_evaluate", "should_save", "should_epoch_stop", "should_training_stop", "freeze"]
ACTS += ["learning rate", "use the model", "on_pre_optimizer_step"]


def build(wrap: Any, head: str, *callbacks: Any, **changes: Any) -> Any:
    settings: dict[str, Any] = {
        "output_dir": "out",
        "num_train_epochs": 2,
        "per_device_train_batch_size": 2,
        "per_device_eval_batch_size": 2,
        "learning_rate": 0.01,
        # Adam would blow up the rounding errors of gradients that are zero.
        "adam_epsilon": 1e-4,
        "logging_steps": 1,
        "eval_strategy": "steps",
        "eval_steps": 3,
        "save_steps": 3,
        "metric_for_best_model": "loss",
        "disable_tqdm": True,
        "use_cpu": True,
    } | changes
    prefix = "Seq2Seq" if head == "seq2seq" else ""
    settings |= {"predict_with_generate": True, "generation_max_length": 4} if prefix else {}
    return wrap(getattr(hf, f"{prefix}Trainer"))(
        model=model_of(head),
        args=getattr(hf, f"{prefix}TrainingArguments")(**settings),
        train_dataset=rows(head, 9),
        eval_dataset=rows(head, 5),
        compute_metrics=metrics,
        callbacks=[*callbacks],
    )


def run_program(wrap: Any, seed: int, folder: str) -> dict[str, Any]:
    rng, changes = random.Random(seed), dict[str, Any]()
    for row in ARGUMENTS:
        changes |= rng.choice([{}, *row])
    head, callback = HEADS[seed % len(HEADS)], Callback(ACTS[seed % len(ACTS)])
    if changes.get("optim") == "adafactor" and head in ("classifier", "tagger"):
        del changes["optim"]  # It has no such epsilon, and BERT's key biases have no gradient.
    # The stock trainer fails on the first, and does not load fused experts.
    unfit = {"seq2seq": "label_smoothing_factor", "experts": "load_best_model_at_end"}
    changes.pop(unfit.get(head, ""), None)
    stoppers = [hf.EarlyStoppingCallback(2)] * rng.randrange(2)
    print(head, callback.act, changes)
    os.mkdir(folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        trainer = build(wrap, head, callback, *stoppers, **changes)
        if rng.random() < 0.3:
            trainer.preprocess_logits_for_metrics = lambda logits, _: logits[:, :2]
        return outcome(trainer) | {"events": callback.events, "files": files("out")}


def outcome(trainer: Any, **options: Any) -> dict[str, Any]:
    result = trainer.train(**options)
    weights = {name: p.data for name, p in trainer.model.named_parameters()}
    return {"result": result, "logs": trainer.state.log_history, "weights": weights}


def files(folder: str) -> dict[str, Any]:
    def read(path: Path) -> object:
        if path.name == "optimizer.pt":
            saved = torch.load(path)
            # A sharded SGD has a buffer even without momentum.
            return saved["state"] if saved["param_groups"][0].get("momentum", 1) else None
        if path.name in ("trainer_state.json", "config.json"):
            return json.loads(path.read_text())
        return load_file(path) if path.suffix == ".safetensors" else None

    paths = (path for path in Path(folder).rglob("*") if path.name != "elastic.json")
    return {str(path.relative_to(folder)): read(path) for path in paths}


def assert_same(ours: Any, stock: Any, *, tolerance: float = 1e-4, path: str = "") -> None:
    if isinstance(stock, dict):
        assert ours.keys() == stock.keys(), (path, ours.keys() ^ stock.keys())
        for key in stock:
            if not str(key).endswith(TIMES):
                assert_same(ours[key], stock[key], tolerance=tolerance, path=f"{path}/{key}")
    elif isinstance(stock, list | tuple):
        for index, (mine, theirs) in enumerate(zip(ours, stock, strict=True)):
            assert_same(mine, theirs, tolerance=tolerance, path=f"{path}/{index}")
    elif isinstance(stock, float | torch.Tensor):
        close: Any = {"rtol": tolerance, "atol": tolerance / 10, "check_dtype": False}
        torch.testing.assert_close(ours, stock, **close, msg=lambda why: f"{path}: {why}")
    else:
        assert ours == stock, (path, ours, stock)
