"""`elastic.hf` gives what the stock trainer gives, or refuses by name."""

import copy
import itertools
import os
import random
import shutil
from collections import OrderedDict
from functools import partial
from pathlib import Path
from typing import Any

import generated
import habits
import pytest
import torch
import transformers
from differential import assert_same, build, model_of, outcome, rows, run_program
from harness import PYTHON, Process


def stock(kind: Any) -> Any:
    return kind


def ours(kind: Any, **options: Any) -> Any:
    import elastic

    return elastic.hf(kind, **options)


@pytest.mark.parametrize("seed", [0, 4])
def test_weights_logs_events_and_files_are_the_stock_ones(seed: int) -> None:
    wrap = partial(ours, shard=False) if seed % 5 == 4 else ours
    assert_same(run_program(wrap, seed, f"ours-{seed}"), run_program(stock, seed, f"stock-{seed}"))


def test_campaign_more_programs() -> None:
    for seed in range(int(os.environ.get("ELASTIC_HF_PROGRAMS", 64))):
        test_weights_logs_events_and_files_are_the_stock_ones(seed)


# The other tests use arguments of transformers 5.
FOR_4 = "resumes_the_other and not lora or curriculum or overrides_run or deepspeed or sees_one"
FOR_4 += " or loss_scaling"
OF_4 = ["huggingface_hub<1", "tokenizers<0.22", "peft==0.15.2", "kernels<0.5", "datasets<4"]
OF_5 = ["huggingface_hub<2", "tokenizers<0.23", "kernels<0.11", "httpx", "httpcore"]


@pytest.mark.parametrize("version", ["4.51.0", "5.3.0"])
def test_campaign_older_transformers(version: str) -> None:
    packages, chosen = (OF_4, FOR_4) if version < "5" else (OF_5, "not campaign")
    install = ["-m", "pip", "install", "--no-deps", "-t", "old", f"transformers=={version}"]
    Process(PYTHON, *install, *packages).finish()
    tests = ["-m", "pytest", "-p", "no:cacheprovider", "-k", chosen, __file__]
    path, code = str(Path("old").absolute()), "import transformers as t; print(t.__version__)"
    assert version in Process(PYTHON, "-c", code, PYTHONPATH=path).finish()
    Process(PYTHON, *tests, PYTHONPATH=path, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1").finish()


@pytest.mark.parametrize(("head", "shard"), [("tied", True), ("lora", True), ("tagger", False)])
def test_each_trainer_resumes_the_other_one_s_checkpoint(head: str, shard: bool) -> None:
    wraps, found = [stock, partial(ours, shard=shard)], []
    for first, second in (wraps, wraps[::-1]):
        whole = outcome(build(first, head))
        found.append(outcome(build(second, head), resume_from_checkpoint="out/checkpoint-3"))
        assert_same(found[-1]["weights"], whole["weights"])
    assert_same(*found)


@pytest.mark.parametrize("kind", ["plain", "own train", "in eval mode"])
def test_a_micro_batch_skips_only_a_train_call_that_changes_nothing(kind: str) -> None:
    trainer = build(ours, "lora", max_steps=1, gradient_accumulation_steps=4, eval_strategy="no")
    norm, calls, modes = trainer.model.base_model.model.model.norm, [], []

    def note(self: Any, name: str, value: Any) -> None:
        calls.append(name)
        torch.nn.Module.__setattr__(self, name, value)

    def train(self: Any, mode: bool = True) -> Any:
        return torch.nn.Module.train(self, mode)

    class Evaluates(transformers.TrainerCallback):
        def on_step_begin(self, *_: Any, **__: Any) -> None:
            norm.train(kind != "in eval mode")
            calls.clear()

    methods = {"__setattr__": note} | ({"train": train} if kind == "own train" else {})
    norm.__class__ = type("Norm", (type(norm),), methods)
    norm.register_forward_pre_hook(lambda *_: modes.append((norm.training, len(calls))))
    trainer.add_callback(Evaluates)
    trainer.train()
    assert all(mode for mode, _ in modes)
    assert modes[-1][1] - modes[-4][1] == (0 if kind == "plain" else 3)


def test_a_resume_loads_fused_experts() -> None:
    whole = outcome(build(stock, "experts"))
    resumed = outcome(build(ours, "experts"), resume_from_checkpoint="out/checkpoint-3")
    assert_same(resumed["weights"], whole["weights"])


def test_a_curriculum_reaches_the_batches_despite_loader_workers() -> None:
    class Collator(transformers.TrainerCallback):
        length = 6

        def on_epoch_end(self, *_: Any, **__: Any) -> None:
            self.length -= 2

        def __call__(self, rows: list[Any]) -> Any:
            return {key: torch.tensor([row[key][: self.length] for row in rows]) for key in rows[0]}

    found = []
    for wrap in (ours, stock):
        trainer = build(wrap, "causal", collator := Collator(), dataloader_num_workers=1)
        trainer.data_collator = collator
        found.append(outcome(trainer))
    assert_same(*found)


def test_each_experiment_has_its_own_facts() -> None:
    from elastic._hf.setup import Setup
    from elastic._training.identity import differing, facts_of

    def facts(change: Any = bool, **arguments: Any) -> dict[str, str]:
        change(trainer := build(ours, "lora", **arguments))
        return facts_of(Setup(trainer, trainer._options, None).script)

    def schedule(rate: float, trainer: Any) -> None:
        optimizer = trainer.create_optimizer()
        trainer.lr_scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda at: rate**at)

    found = [
        facts(logging_steps=2),
        facts(output_dir="other"),
        facts(lr_scheduler_type="cosine"),
        facts(partial(schedule, 0.9)),
        facts(lambda of: setattr(of.model.peft_config["default"], "lora_alpha", 1)),
        facts(lambda of: of.model.lm_head.weight.mul_(1.01)),
    ]
    names = [[], ["output_dir"], ["lr_scheduler_type"], ["schedule"], ["lora_alpha"]]
    assert [differing(one, facts()) for one in found] == [*names, ["initial_weights"]]
    assert differing(found[3], facts(partial(schedule, 0.8))) == ["schedule"]


def test_overrides_run_wherever_they_are_defined() -> None:
    def own(wrap: Any, kind: Any) -> Any:
        class Own(wrap(kind)):  # type: ignore[misc]
            def training_step(self, model: Any, inputs: Any, *_: Any) -> Any:
                loss = model(**inputs).loss * (1 + self.state.epoch)
                loss.backward()
                return loss.detach()

        return Own

    found = []
    for wrap in (ours, stock):
        trainer = build(partial(own, wrap), "causal", gradient_accumulation_steps=2)
        trainer._get_train_sampler = lambda *_: [8, 1, 1, 5, 0]
        trainer.eval_dataset = {"a": rows("causal", 3), "b": rows("causal", 4)}
        trainer.args.metric_for_best_model = "b_score"
        found.append(outcome(trainer))
    assert_same(*found)


@pytest.mark.parametrize("name", ["SFT", "DPO", "Reward"])
def test_trl_gives_its_own_weights_and_metrics(name: str) -> None:
    import datasets
    import tokenizers
    import trl

    api: Any = transformers
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(i): i for i in range(16)}, "0"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = api.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1")
    pairs = [{"chosen": f" {i} 4 " * (1 + i % 2), "rejected": f" 5 {i} "} for i in range(2, 9)]
    texts = [{"completion": pair["chosen"]} if name == "SFT" else pair for pair in pairs]
    data = datasets.Dataset.from_list([{"prompt": "2 3"} | text for text in texts])
    model_of("causal").save_pretrained("base")
    found = []
    for wrap in (ours, stock):
        sizes = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "max_steps": 4}
        rest = {"eval_strategy": "steps", "logging_steps": 2, "bf16": False, "use_cpu": True}
        rates = {"learning_rate": 0.01, "adam_epsilon": 1e-4}
        args = getattr(trl, f"{name}Config")("out", **sizes, **rest, **rates)
        kind = wrap(getattr(trl, f"{name}Trainer"))
        parts = {"train_dataset": data, "eval_dataset": data, "processing_class": tokenizer}
        found.append(outcome(kind(model="base", args=args, **parts)))
    assert_same(*found)
    with pytest.raises(TypeError, match="AsyncGRPOTrainer is not supported.*elastic torchrun"):
        ours(type("AsyncGRPOTrainer", (api.Trainer,), {"__module__": "trl.trainer"}))


class Shuffled(list[int]):
    generator = random.Random(0)

    def __iter__(self) -> Any:
        return iter(self.generator.sample(range(len(self)), len(self)))


def test_what_is_not_allowed_is_refused_by_name() -> None:
    trainer = build(ours, "causal", ignore_data_skip=True)
    trainer._clip_grad_norm = print
    trainer.training_step = lambda model, *_: [p.grad for p in model.parameters()]
    names = "ignore_data_skip=True.*_clip_grad_norm.*training_step: it uses grad"
    with pytest.raises(ValueError, match=f"(?s){names}"):
        trainer.train()
    trainer = build(ours, "causal")
    trainer._get_train_sampler = lambda *_: Shuffled(range(9))
    with pytest.raises(ValueError, match="Shuffled gives two orders"):
        trainer.train()
    with pytest.raises(TypeError, match="not Adafactor"):
        build(partial(ours, shard=True), "causal", optim="adafactor").train()
    trainer = build(ours, "causal")
    trainer.model.features = torch.jit.script(torch.nn.Linear(1, 1))
    with pytest.raises(TypeError, match="submodule 'features' of the model is TorchScript"):
        trainer.train()
    trainer = build(ours, "causal", max_steps=1, save_only_model=True)
    trainer.train()
    with pytest.raises(ValueError, match="checkpoint-1 has no optimizer.pt"):
        build(ours, "causal").train(True)


ZERO = {
    "zero_optimization": {"stage": 3, "offload_param": {"device": "cpu"}},
    "bf16": {"enabled": "auto"},
}


@pytest.mark.parametrize(
    ("asked", "dropped"),
    [
        ({"deepspeed": ZERO}, "zero_optimization.offload_param.device"),
        ({"fsdp": "full_shard auto_wrap", "fsdp_config": {"cpu_offload": True}}, "cpu_offload"),
    ],
)
def test_fsdp_and_deepspeed_are_a_request_to_shard(asked: Any, dropped: str, capsys: Any) -> None:
    expected = outcome(build(partial(ours, shard=True), "causal", max_steps=2))
    assert_same(outcome(build(ours, "causal", max_steps=2, **asked)), expected, tolerance=0)
    assert (
        f"shards the model in its place. Not carried over: {dropped}\n" in capsys.readouterr().err
    )


@pytest.mark.parametrize(("options", "shards"), [({}, False), ({"units": []}, True)])
def test_no_shard_holds_unless_an_option_asks_for_shards(
    options: Any, shards: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    from elastic._hf.setup import Setup

    chosen = []
    choose = Setup.choose_sharding
    monkeypatch.setattr(
        Setup, "choose_sharding", lambda self: chosen.append(choose(self)) or chosen[-1]
    )
    build(partial(ours, **options), "causal", max_steps=1, fsdp="no_shard").train()
    assert chosen == [shards]


def test_a_deepspeed_file_that_contradicts_the_arguments_is_refused() -> None:
    with pytest.raises(ValueError, match="gradient_clipping=5: max_grad_norm is 1.0"):
        build(ours, "causal", deepspeed=ZERO | {"gradient_clipping": 5}).train()
    with pytest.raises(ValueError, match="deepspeed='missing.json' cannot be read"):
        build(ours, "causal", deepspeed="missing.json")


@pytest.mark.parametrize("shard", [False, True])
def test_loss_scaling_skips_the_steps_that_the_stock_trainer_skips(shard: bool) -> None:
    found, exact = [], []
    for wrap in (partial(ours, shard=shard), stock):
        trainer = build(wrap, "causal", fp16=True, optim="sgd", eval_strategy="no")
        # Accelerate enables these only on GPUs.
        scaler = torch.amp.grad_scaler.GradScaler(
            "cpu", 2.0**30, backoff_factor=2.0**-10, growth_interval=3
        )
        trainer.accelerator.native_amp, trainer.accelerator.scaler = True, scaler
        result = outcome(trainer)
        rates = [log.get("learning_rate") for log in result["logs"]]
        found.append([result["weights"], result["result"].training_loss])
        exact.append([rates, scaler.state_dict()])
    assert exact[0] == exact[1] and rates[:3] == [0.01] * 3 and rates[-2] < 0.005
    assert_same(*found, tolerance=1e-2)


def test_a_callback_that_divides_work_or_waits_sees_one_process() -> None:
    seen = []

    class Waits(transformers.TrainerCallback):
        place = 0

        def on_save(self, args: Any, *_: Any, **__: Any) -> None:
            seen.append([4, 5][self.place :: args.world_size])
            if args.world_size > 1:
                torch.distributed.barrier()

    class Divides(transformers.TrainerCallback):
        def on_save(self, args: Any, *_: Any, **__: Any) -> None:
            seen.append([1, 2, 3][args.process_index :: args.world_size])

    waits: Any = Waits()
    waits.cyclic = [waits.__dict__]
    trainer = build(partial(ours, devices=2), "causal", waits, Divides(), max_steps=1)
    assert trainer.args.world_size == 2
    trainer.train()
    assert seen == [[4, 5], [1, 2, 3]]
    assert trainer.args.world_size == trainer.accelerator.num_processes == 1


def test_a_trainer_for_several_devices_finds_its_model_as_under_ddp() -> None:
    class Own(transformers.Trainer):
        def _wrap_model(self, model: Any, *_: Any, **__: Any) -> Any:
            is_one = self.args.world_size == 1
            return model if is_one else torch.nn.parallel.DistributedDataParallel(model)

        def _save_checkpoint(self, model: Any, *_: Any, **__: Any) -> None:
            assert model.module is model and not hasattr(model, "module")
            assert "module" not in dir(model)
            copies.extend(map(copy.deepcopy, (model, model.module)))

    copies = list[Any]()
    trainer = build(lambda _: ours(Own, devices=2), "causal", max_steps=1)
    trainer.train()
    assert [hasattr(one, "module") for one in (trainer.model, *copies)] == [False] * 3
    assert_same([one.state_dict() for one in copies], [trainer.model.state_dict()] * 2, tolerance=0)


def weights_of(**changes: Any) -> Any:
    """Trains a generated program for two devices."""
    import elastic

    program = generated.choose(0)
    plain = {"loss": "tokens", "sampler": "sequential", "length": {"max_steps": 1}, "tied": False}
    vars(program).update(plain | {"copies": [], "collectives": {}, "unwraps": True})
    vars(program).update({"unusual": None, "shares_rows": False} | changes)
    return (generated.with_trainer(program, elastic) or {})["weights"]


def test_collectives_that_leave_the_gradient_alone_train_as_without_them() -> None:
    guards = ["world_size", "initialized", "remembered", "num_processes", "world_size"]
    for index, (term, guard) in enumerate(zip(habits.HARMLESS, guards, strict=True)):
        collectives = dict.fromkeys(generated.PLACES, habits.COLLECTIVES[index])
        found = weights_of(term=term, guard=guard, collectives=collectives, shard=index % 2 == 0)
        assert_same(found, weights_of(term=term, guard="off"))


def step_of(loss: Any, data: Any = None, rank: int = 0, **options: Any) -> Any:
    """The weights after a step of two devices, with `loss(trainer, model, values)`."""

    class Own(transformers.Trainer):
        def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
            return loss(self, model, inputs["input"])

    torch.manual_seed(0)
    model = torch.nn.Sequential(OrderedDict(head=torch.nn.Linear(2, 4)))
    settings: Any = {"optim": "sgd", "learning_rate": 0.1, "max_grad_norm": 0, "max_steps": 1}
    settings |= {"per_device_train_batch_size": 2, "save_strategy": "no", "disable_tqdm": True}
    args = transformers.TrainingArguments("out", use_cpu=True, **settings)
    data = data or [{"input": row} for row in torch.linspace(-1, 1, 8).view(4, 2)]
    _, earlier_size = habits.tried_place()
    trainer = ours(Own, devices=2, **options)(model=model, args=args, train_dataset=data)
    trainer.peers = habits.Peers("world_size", trainer.accelerator, args)
    trainer.peers.tried_size = earlier_size
    set_rank = trainer._processes.set_rank
    # A test double of a larger job, in which this process has another rank.
    trainer._processes.set_rank = lambda _: set_rank(rank)
    try:
        set_rank(rank)
        trainer.train()
    finally:
        set_rank(0)
    return model.state_dict()


@pytest.mark.parametrize("kind", habits.UNUSUAL)
def test_an_unusual_loss_trains_as_in_one_process(kind: str, capsys: Any) -> None:
    def loss(trainer: Any, model: Any, values: Any) -> Any:
        return trainer.peers.unusual_loss(kind, model, model(values))

    def alone(trainer: Any, model: Any, values: Any) -> Any:
        trainer.peers.guard = "off"
        return trainer.peers.unusual_loss(kind if kind in own else "", model, model(values))

    own = ("dropout", "own_part")
    shard = kind in ("launcher", "remembered_size")
    assert_same(step_of(loss, rank=1, shard=shard), step_of(alone, shard=shard))
    assert ("process group raised KeyError" in capsys.readouterr().err) == (kind == "launcher")


@pytest.mark.parametrize("kind", habits.MIXED)
def test_a_loss_that_asks_in_two_ways_trains_as_in_one_process(kind: str, capsys: Any) -> None:
    def loss(trainer: Any, model: Any, values: Any) -> Any:
        return trainer.peers.unusual_loss(kind, model, model(values))

    def alone(_: Any, model: Any, values: Any) -> Any:
        return model(values).square().sum() / (9 if "module" in kind else 18)

    shard = kind in ("guarded_sum", "tried_module")
    assert_same(step_of(loss, rank=1, shard=shard), step_of(alone, shard=shard))
    assert ("finds a process group from now on" in capsys.readouterr().err) == ("sum" in kind)


@pytest.mark.parametrize("first", [0, 1])
def test_trial_passes_leave_no_trace(first: int) -> None:
    """The loss asks for a process group from its micro-batch number `first` on."""

    class Centered(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.center = torch.zeros(4)
            self.seen: list[Any] = []

    calls = 0

    def loss(trainer: Any, model: Any, values: Any) -> Any:
        nonlocal calls
        state = vars(trainer.peers).setdefault("state", Centered())
        outputs = model(values.mul_(2)) * torch.rand(())
        state.center += outputs.detach().mean(0)
        state.seen.append(outputs.detach().mean())
        calls += 1
        rows, count = torch.tensor(2.0), 1
        if asks and calls > first:
            count = trainer.args.world_size
            if torch.distributed.is_initialized():
                torch.distributed.all_reduce(rows)
        return (outputs - state.center - sum(state.seen)).square().sum() * calls * count / rows

    found = []
    for asks in (True, False):  # noqa: B007
        calls = 0
        found.append(step_of(loss, shard=bool(first)))
    assert_same(*found)


def test_a_loss_that_only_a_process_group_changes_gets_a_warning(capsys: Any) -> None:
    def loss(_: Any, model: Any, values: Any) -> Any:
        return model(values).mean() * habits.group_size()

    assert_same(step_of(loss), step_of(lambda _, model, values: model(values).mean()))
    assert "the loss would be 2 times as large with a process group" in capsys.readouterr().err


def test_trial_passes_undo_changes_to_an_embedding() -> None:
    found = []
    for asks in (True, False):
        bank = torch.nn.Embedding(1, 4, _weight=torch.ones(1, 4), _freeze=True)

        def loss(_: Any, model: Any, values: Any, asks: bool = asks) -> Any:
            target = bank.weight.mul_(0.5).clone()  # noqa: B023
            if asks:
                torch.distributed.is_initialized()
            return (model(values) - target).square().mean()

        found.append(step_of(loss))
    assert_same(*found)


def test_slight_noise_does_not_hide_that_a_loss_needs_a_process_group(capsys: Any) -> None:
    draws = itertools.count(1)

    def loss(trainer: Any, model: Any, values: Any) -> Any:
        factor = habits.group_size() / trainer.args.world_size
        return model(values).square().mean() * factor * (1 + 1e-4 * next(draws))

    step_of(loss)
    assert "so it finds a process group from now on" in capsys.readouterr().err


def test_a_loss_that_varies_between_trial_passes_gets_no_process_group(capsys: Any) -> None:
    draws = itertools.count(1)

    def loss(_: Any, model: Any, values: Any) -> Any:
        torch.distributed.is_initialized()
        return model(values).mean() * next(draws)

    step_of(loss)
    assert "it differs between equal passes" in capsys.readouterr().err


def test_another_rank_is_not_the_main_one_but_finds_its_part(capsys: Any) -> None:
    def loss(is_main: bool, trainer: Any, model: Any, values: Any) -> Any:
        index, outputs = trainer.args.process_index, model(values)
        parts = trainer.accelerator.gather(outputs.detach()).chunk(2)
        torch.distributed.broadcast(torch.zeros(()), src=0)
        assert {index == 0, not index, index in (-1, 0), index < 1, not index != 0} == {is_main}
        assert {0 == index, 0 == trainer.args.process_index, 1 > index} == {is_main}
        return torch.cat([outputs if at == index else one for at, one in enumerate(parts)]).mean()

    assert_same(step_of(partial(loss, False), rank=1), step_of(partial(loss, True)), tolerance=0)
    assert "sends nothing. Compute its value on every rank" in capsys.readouterr().err


def test_on_another_rank_a_gathered_number_is_a_number() -> None:
    def loss(trainer: Any, model: Any, values: Any) -> Any:
        assert not trainer.is_world_process_zero() and not trainer.args.should_save
        half = trainer.accelerator.gather(torch.tensor(0.5))
        assert half.item() == 0.5 and f"{half:.2f}" == "0.50" and half.sum().item() == 1
        return model(values).mean()

    step_of(loss, rank=1)


def test_a_loss_that_cannot_be_judged_trains_with_a_warning(capsys: Any) -> None:
    class Copy(torch.autograd.Function):
        @staticmethod
        def forward(_: Any, values: Any) -> Any:
            return values.clone()

        @staticmethod
        def backward(_: Any, *gradients: Any) -> Any:
            return gradients

    def loss(trainer: Any, model: Any, values: Any) -> Any:
        one = trainer.accelerator.gather(torch.ones(())).max()
        return Copy.apply(model(values) / one).mean()  # type: ignore[no-untyped-call]

    assert_same(step_of(loss), step_of(lambda _, model, values: model(values).mean()))
    assert "operations that cannot be repeated" in capsys.readouterr().err


def test_a_stream_that_divides_itself_gives_all_of_its_samples() -> None:
    class Stream(torch.utils.data.IterableDataset[Any]):
        def state_dict(self) -> dict[str, Any]:
            return {}

        def load_state_dict(self, state: Any) -> None: ...

        def __iter__(self) -> Any:
            rank, count = torch.distributed.get_rank(), torch.distributed.get_world_size()
            return ({"input": torch.full((2,), float(row))} for row in range(rank, 4, count))

    def loss(_: Any, model: Any, values: Any) -> Any:
        seen.update(values[:, 0].tolist())
        return model(values).mean()

    seen = set[float]()
    step_of(loss, Stream(), rank=1)
    assert seen == {0, 1, 2, 3}


def test_each_collective_answers_for_all_devices(capsys: Any) -> None:
    trainer = build(partial(ours, devices=3), "causal")
    peers = habits.Peers("world_size", trainer.accelerator, trainer.args)
    assert {peers.agree(name, 1.5) for name in habits.COLLECTIVES} == {1.5}
    warnings = capsys.readouterr().err
    assert "sees only its own rank's values" in warnings and "do not divide data" in warnings
    assert not torch.distributed.is_initialized() and len(habits.Share(8)) == 8
    sampler = torch.utils.data.DistributedSampler[int](trainer.train_dataset, shuffle=False)
    trainer._get_train_sampler = lambda *_: sampler
    assert len(sampler) == 3 and len(trainer.get_train_dataloader()) == 5
    assert list(sampler) == list(range(9))
    sampler = type("Weighted", (torch.utils.data.DistributedSampler,), {})(trainer.train_dataset)
    with pytest.raises(ValueError, match="Weighted has num_replicas=3"):
        trainer.get_train_dataloader()
    build(ours, "causal")
    with pytest.raises(ValueError, match="process group has not been initialized"):
        torch.distributed.barrier()


def test_a_loss_that_needs_other_devices_samples_is_refused() -> None:
    for term, guard in zip(habits.HARMFUL, ["initialized", "world_size"] * 2, strict=False):
        with pytest.raises(RuntimeError, match=r"depends on torch.distributed.all_gather.*habits"):
            weights_of(term=term, guard=guard)

    def negatives(trainer: Any, model: Any, values: Any) -> Any:
        peers = habits.Peers("initialized", trainer.accelerator)
        return peers.loss("negatives", torch.zeros(()), model(values))

    for shard in (False, True):
        with pytest.raises(RuntimeError, match="depends on torch.distributed.all_gather"):
            step_of(negatives, shard=shard)

    def with_a_queue(model: Any, inputs: Any, **_: Any) -> Any:
        logits = model(**inputs).logits.flatten(1)
        loss = (logits @ queue.clone().T).logsumexp(1).mean()
        queue[:] = trainer.accelerator.gather(logits)
        return loss

    trainer, queue = build(partial(ours, devices=2), "causal"), torch.zeros(4, 96)
    trainer.compute_loss = with_a_queue
    with pytest.raises(RuntimeError, match="depends on accelerator.gather"):
        trainer.train()
    assert type(queue) is torch.Tensor

    trainer = build(partial(ours, devices=2), "causal")
    count = partial(trainer.accelerator.gather_for_metrics, torch.tensor(2))
    trainer.compute_loss = lambda model, inputs, **_: model(**inputs).loss / count().sum()
    with pytest.raises(RuntimeError, match="depends on accelerator.gather_for_metrics"):
        trainer.train()


def test_a_training_step_without_backward_is_refused() -> None:
    trainer = build(ours, "causal")
    trainer.training_step = lambda model, inputs, _: model(**inputs).loss.detach()
    with pytest.raises(RuntimeError, match="training_step must call"):
        trainer.train()


def test_a_damaged_checkpoint_is_refused() -> None:
    build(stock, "causal", max_steps=1).train()
    with pytest.raises(ValueError, match="Name one: out/checkpoint-1"):
        build(ours, "causal").train("out")
    for name, text in (("scheduler.pt", ""), ("trainer_state.json", '{"global_step": 1.0}')):
        Path("out/checkpoint-1", name).write_text(text)
        with pytest.raises(ValueError, match=f"resume_from_checkpoint: cannot .*{name}"):
            build(ours, "causal").train(True)


def test_differences_are_named(capsys: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    trainer = build(ours, "classifier", max_steps=1, optim="adafactor", ddp_timeout=5)
    trainer.model.dropout = torch.nn.Dropout(0.1)
    trainer.train()
    warnings = capsys.readouterr().err
    for text in ("no effect on training: ddp_timeout\n", "not sharding", "dropout and noise"):
        assert text in warnings
    monkeypatch.setattr(os, "sysconf", lambda _: 10)
    with pytest.raises(ValueError, match="must be sharded.*Adafactor"):
        build(ours, "causal", optim="adafactor").train()


def test_only_a_callback_that_may_write_on_every_rank_is_named(capsys: Any) -> None:
    class Prunes(transformers.TrainerCallback):
        def on_save(self, *_, **__):
            shutil.rmtree("old", ignore_errors=True)

    class PrunesOnce(transformers.TrainerCallback):
        def on_save(self, args, state, control, **_):
            if state.is_world_process_zero:
                shutil.rmtree("old", ignore_errors=True)

    class Stops(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = True

    trainer = build(ours, "classifier", max_steps=1)
    for callback in (Prunes, PrunesOnce, Stops):
        trainer.add_callback(callback)
    trainer.train()
    warnings = capsys.readouterr().err
    assert "Prunes runs on every rank" in warnings
    assert warnings.count("runs on every rank") == 1
