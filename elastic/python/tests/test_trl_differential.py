"""Random TRL programs give the stock trainer's result, and keep their bits through faults."""

import json
import os
import random
import re
import shutil
import subprocess
import sys
import traceback
from collections import defaultdict, deque
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
import transformers
import trl
from differential import assert_same
from harness import PYTHON, Process, run, weights
from trl_programs import Program, records_of, weights_of

SCRIPT = Path(__file__).with_name("trl_programs.py")
# The exit code after `elastic stop`.
STOPPED = 130
GENERATE = transformers.GenerationMixin.generate


@contextmanager
def inside(folder, program):
    Path(folder).mkdir(parents=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        program.save_models()
        yield patch


def prompts_of(inputs):
    rows = zip(inputs["input_ids"], inputs["attention_mask"], strict=True)
    return [ids[mask.bool()].tolist() for ids, mask in rows]


class Recording:
    """The random choices of one run, for another one to repeat."""

    def __init__(self):
        self.rows = deque()
        self.shuffles = deque()

    def generate(self, model, inputs):
        output = GENERATE(model, **inputs)
        completions = output[:, inputs["input_ids"].size(1) :]
        for prompt, completion in zip(prompts_of(inputs), completions, strict=True):
            self.rows.append((self.request(model, prompt, inputs), completion))
        return output

    def replay(self, model, inputs):
        completions = []
        for prompt in prompts_of(inputs):
            request, completion = self.rows.popleft()
            assert request == self.request(model, prompt, inputs)
            completions.append(completion)
        padded = torch.nn.utils.rnn.pad_sequence(completions, batch_first=True)
        return torch.cat([inputs["input_ids"], padded], dim=1)

    def request(self, model, prompt, inputs):
        return self.step(), model.training, prompt, inputs["generation_config"].to_dict()

    def install(self, patch, trainer, is_replay):
        def generate(model, **inputs):
            return self.replay(model, inputs) if is_replay else self.generate(model, inputs)

        def shuffle(batch):
            if is_replay:
                torch.set_rng_state(self.shuffles.popleft())
            else:
                self.shuffles.append(torch.get_rng_state())
            return trl.trainer.utils.shuffle_sequence_dict(batch)

        self.step = lambda: trainer.state.global_step
        patch.setattr(transformers.GenerationMixin, "generate", generate)
        for module in {sys.modules[kind.__module__] for kind in type(trainer).__mro__}:
            if hasattr(module, "shuffle_sequence_dict"):
                patch.setattr(module, "shuffle_sequence_dict", shuffle)


def check_fidelity(seed, name=None):
    program = Program(seed, name)
    print(seed, vars(program))
    recording = Recording()

    def train(side):
        with inside(f"{seed}/{side}", program) as patch:
            trainer = program.build(is_stock=side == "stock")
            if program.has_rollouts:
                recording.install(patch, trainer, is_replay=side == "stock")
            before = weights_of(trainer)
            trainer.train()
            return weights_of(trainer) - before, records_of(trainer)

    update, records = train("ours")
    assert bool(recording.rows) == program.has_rollouts
    stock_update, stock_records = train("stock")
    assert not recording.rows and not recording.shuffles
    moved = stock_update.abs().max().item()
    assert moved > 1e-4
    # The second term is two roundings of a weight of 1.
    torch.testing.assert_close(update, stock_update, rtol=0, atol=1e-4 * moved + 2.4e-7)
    assert_same(records, stock_records)


def choose_faults(rng, program, calls, ranks):
    """A drain, a stop, and a kill in each phase. Also returns the step that the stop saves."""
    # If batches are reused, the restart needs the stored one.
    saved = rng.choice([step for step in (3, 4) if step % program.period or program.period == 1])
    # A single rank cannot recover from memory, so two ranks shrink only after the restart.
    drained = saved - 2 if ranks == 3 else saved
    faults = {
        f"micro-batch.{drained}.0": f"drain n{rng.randint(1, ranks)}",
        f"micro-batch.{saved - 1}.0": "stop",
    }
    # A kill there would change which step the stop saves.
    spared = [("micro-batch", saved - 1)]
    if ranks == 1:
        spared.append(("evaluation", saved))
    phases = defaultdict(list)
    for call in calls:
        phase, step, _ = call.split(".")
        if call not in faults and (phase, int(step)) not in spared:
            phases[phase].append(call)
    assert "micro-batch" in phases
    if program.trainer != "Distillation" and program.has_rollouts:
        assert "rewards" in phases
        assert "scoring" in phases or (program.period == 1 and "beta" not in program.arguments)
    assert "generation" in phases or not program.has_rollouts
    assert ("evaluation" in phases) == ("eval_strategy" in program.arguments)
    return faults | {rng.choice(found): "kill" for found in phases.values()}, saved


def mesh_sizes():
    logs = "".join(path.read_text() for path in Path("outputs/nodes").glob("*/events.jsonl"))
    return {len(json.loads(mesh)) for mesh in re.findall(r'"planned".*?"mesh":(\[.*?\])', logs)}


def check_bits(seed, name=None):
    program = Program(seed, name, noise=True)
    arguments = [seed, program.trainer]
    # Under another TRL, the scripts must import that one too.
    path = [os.environ["PYTHONPATH"], os.getenv("TRL_FOLDER")]
    env = {"PYTHONPATH": os.pathsep.join(filter(None, path)), "TRL_VERSION": trl.__version__}
    with inside(f"{seed}/quiet", program):
        digest = weights(Process(PYTHON, SCRIPT, *arguments, **env).finish())
        expected = json.loads(Path("result.json").read_text())
        calls = Path("calls").read_text().split()
    rng = random.Random(f"faults {seed}")
    # Each rank needs a micro-batch. If there is only one, the drain moves it to the other node.
    ranks = min(3, program.arguments["gradient_accumulation_steps"])
    faults, saved = choose_faults(rng, program, calls, ranks)
    print(seed, vars(program), faults)
    env["FAULTS"] = json.dumps(faults)
    with inside(f"{seed}/job", program):
        script = [SCRIPT, "--", *arguments]
        run(max(2, ranks), f"--min-nodes={min(2, ranks)}", *script, **env).finish(STOPPED)
        shrunk = max(1, ranks - 1)
        output = run(2, f"--min-nodes={shrunk}", *script, **env).finish()
        assert mesh_sizes() >= {ranks, shrunk}
        # Under load, a stop may abandon its step, or arrive after it.
        assert int(re.search(r"Resumed from step (\d+)", output)[1]) >= saved - 1, output
        assert {path.name for path in Path().glob("fault-*")} == {f"fault-{at}" for at in faults}
        assert_same(json.loads(Path("result.json").read_text()), expected, tolerance=0)
        assert weights(output) == digest


@pytest.mark.parametrize(
    ("seed", "name"),
    [(18, "GRPO"), (6, "RLOO"), (15, "Distillation"), (4, "KTO")],
)
def test_weights_and_logs_are_the_stock_ones(seed, name):
    check_fidelity(seed, name)


def test_campaign_a_second_grpo_program_gives_the_stock_weights_and_logs():
    check_fidelity(29, "GRPO")


def test_kills_a_resize_and_a_restart_change_no_bit():
    check_bits(18, "GRPO")


@pytest.mark.parametrize(
    ("seed", "name"), [(6, "RLOO"), (12, "GMPO"), (20, "Distillation"), (17, "KTO"), (2049, "GRPO")]
)
def test_campaign_each_trainer(seed, name):
    check_fidelity(seed, name)
    check_bits(seed, name)


def test_campaign_more_configurations(capsys):
    """ELASTIC_TRL_SEEDS is a range of seeds, as `1000..1050`. Failures keep their folders."""
    assert trl.__version__ == os.getenv("TRL_VERSION", trl.__version__)
    failed = []
    for seed in range(*map(int, os.getenv("ELASTIC_TRL_SEEDS", "8..12").split(".."))):
        errors = []
        for check in (check_fidelity, check_bits):
            try:
                check(seed)
            except Exception:
                errors.append(traceback.format_exc())
            while Process.started:
                Process.started.pop().kill()
        output = capsys.readouterr().out
        if errors:
            failed.append(seed)
            Path(f"{seed}/output.log").write_text(output)
        else:
            shutil.rmtree(str(seed))
        verdict = "\n".join(["FAILED", *errors]) if errors else "passed"
        with capsys.disabled():
            print(f"seed {seed}, {Program(seed).trainer} of TRL {trl.__version__}: {verdict}")
            sys.stdout.flush()
    assert not failed


@pytest.mark.parametrize("version", ["1.21.0"])
def test_campaign_another_trl(version, capsys):
    folder = str(Path("packages").absolute())
    Process(PYTHON, "-m", "pip", "install", "--no-deps", "-t", folder, f"trl=={version}").finish()
    test = f"{__file__}::test_campaign_more_configurations"
    command = [PYTHON, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--basetemp=seeds", test]
    env = {"PYTHONPATH": folder, "TRL_FOLDER": folder, "TRL_VERSION": version}
    # Each of its jobs has a time limit, but a range of seeds may take any time.
    with capsys.disabled():
        subprocess.run(command, env=os.environ | env, check=True)
