"""Scripts on the null CUDA runtime, where all values are zero.

That shows whether a script runs, where it allocates, and what it is told when it fails.
"""

import contextlib
import itertools
import math
import os
import re
import shutil
import tempfile
from pathlib import Path

import pytest
from harness import ELASTIC, EXAMPLES, PROGRAMS, PYTHON, ROOT, SCRIPTS, Process

# A range of seeds for `gpu_programs.py`, as `100..120`.
SEEDS = range(*map(int, os.environ.get("ELASTIC_GPU_PROGRAMS", "0..7").split("..")))


def on_gpus(*command: object, gpus: str = "0,1", **env: str) -> Process:
    Path("logs").mkdir(exist_ok=True)
    return Process(
        ROOT / "chaos-tests/gpu/null/run.sh",
        *command,
        CUDA_VISIBLE_DEVICES=gpus,
        NULL_CUDA_LOG=str(Path("logs").absolute()),
        CARGO_TARGET_DIR=str(PROGRAMS.parent),
        ELASTIC_TEST_PYTHON=PYTHON,
        USE_HUB_KERNELS="0",
        TRITON_CACHE_DIR=str(PROGRAMS.parent / "null-cuda/triton"),
        **env,
    )


def job(*arguments: object, **env: str) -> Process:
    """One node with two workers, each of which sees both GPUs."""
    flags = ["--standalone=1", "--nproc-per-node=2", "--dump-folder=outputs"]
    return on_gpus(ELASTIC, "run", *flags, "--elastic.max_failures=1", *arguments, **env)


def used_gpus() -> set[str]:
    """For each process, the GPUs on which it has had a context."""
    logs = (path.read_text() for path in Path("logs").iterdir())
    return {" and ".join(re.findall(r"(?m)^context (\d+)", log)) for log in logs} - {""}


def through_a_kill(script: Path, *arguments: object, **env: str) -> str:
    output = job(SCRIPTS / "kills_gpu_0.py", "--", script, *arguments, **env).finish()
    losses = re.findall(r"(?m)^! lost worker.*", output)
    # A sharded job on one node rolls back, so its other worker restarts too.
    if "from the beginning" in output:
        losses[1:] = [line for line in losses[1:] if "create the initial weights" not in line]
    assert Path("killed").exists() and len(losses) == 1 and "SIGKILL" in losses[0], output
    assert used_gpus() == {"0", "1"}
    assert "a loader worker failed" not in output and "another worker's GPU" not in output
    return output


@pytest.mark.parametrize("seed", SEEDS)
def test_campaign_a_generated_program_goes_through_a_kill(seed: int) -> None:
    import gpu_programs

    print(program := gpu_programs.choose(seed))
    gpu_programs.write_folders()
    output = through_a_kill(Path(gpu_programs.__file__), seed)
    assert f"finished: step {gpu_programs.STEPS}" in output
    assert list(Path("result").glob("*.safetensors"))
    if program.loader_workers:
        # Each of the two ranks loads its first micro-batch itself.
        assert Path("loaded").read_text().count("\n") >= 2 * (gpu_programs.STEPS - 1)


@pytest.mark.parametrize("script", ["qlora.py", "dpo.py", "sharded_loop.py"])
def test_campaign_an_unchanged_script_goes_through_a_kill(script: str) -> None:
    import gpu_programs

    gpu_programs.write_folders()
    assert "finished: step 6" in through_a_kill(SCRIPTS / script)
    assert list(Path("result").glob("*.safetensors"))


@pytest.mark.parametrize(
    "example", ["gpt2.py", "gpt2_accelerator.py", "nanogpt.py", "flux.py", "sft.py"]
)
def test_campaign_an_example_goes_through_a_kill(example: str) -> None:
    import gpu_programs

    gpu_programs.write_folders()
    source = (EXAMPLES / example).read_text().replace("HuggingFaceTB/SmolLM2-135M-Instruct", "base")
    Path(example).write_text(re.sub(r"\b((?:max_)?steps ?= ?|default=)\d+", r"\g<1>6", source))
    assert "finished: step" in through_a_kill(Path(example))


@pytest.mark.parametrize("shard", [True, False])
def test_campaign_a_program_of_the_cpu_tests_goes_through_a_kill(shard: bool) -> None:
    """They vary the loss, the callbacks and the sampler instead, and evaluate while they train."""
    import generated

    def is_suitable(seed: int) -> bool:
        program = generated.choose(seed)
        # Only the programs with a `Trainer` choose a sampler.
        if not hasattr(program, "sampler") or generated.refusal(program):
            return False
        return bool(program.shard == shard and program.accumulation > 1)

    # To pad predictions, Accelerate reads their shape back from the GPU, which gives zeros.
    source = Path(generated.__file__).read_text()
    Path("program.py").write_text(source.replace("use_cpu=True", "prediction_loss_only=True"))
    seed = next(filter(is_suitable, itertools.count(SEEDS.start)))
    paths = os.pathsep.join([os.environ["PYTHONPATH"], str(SCRIPTS.parent)])
    through_a_kill(Path("program.py"), seed, "elastic", PYTHONPATH=paths)
    assert Path("outcome.pt").exists()


def llama_8b(sums: str, **env: str) -> tuple[str, float]:
    """Three steps of `Trainer` on two nodes of two GPUs. Returns the output and the peak in GB."""
    flags = ["--standalone=2", "--min-nodes=2", "--nproc-per-node=2", "--dump-folder=outputs"]
    flags += ["--elastic.peer_copies=off", "--checkpoint.enable=false"]
    flags.append(f"--training.mixed_precision_reduce={sums}")
    # On a RAM disk, reading the sparse weights would fill 16 GB.
    on_disk = tempfile.TemporaryDirectory(dir=PROGRAMS.parent, ignore_cleanup_errors=True)
    with on_disk as folder, contextlib.chdir(folder):
        process = on_gpus(ELASTIC, "run", *flags, SCRIPTS / "llama_8b.py", gpus="0,1,2,3", **env)
        process.until(lambda: len(list(Path().glob("peak-*"))) == 4)
        output = process.output()
        process.kill()
        return output, max(int(path.read_text()) for path in Path().glob("peak-*")) / 1e9


def test_campaign_llama_8b_runs_a_round_of_eight_within_its_planned_memory() -> None:
    """Its jobs take turns, because each needs much host memory."""
    output, _ = llama_8b("bfloat16", NULL_CUDA_MEMORY="74000000000", LATER_TOKENS="12288")
    assert "a round of 8 micro-batches ran out of memory" in output and "lost" not in output, output
    for sums in ("bfloat16", "float32"):
        output, peak = llama_8b(sums)
        [estimate] = re.findall(r"8 micro-batches share .* an estimated (\S+) GB", output)
        print(f"{sums} sums: estimated {estimate} GB, counted {peak:.1f} GB")
        # The planner reserves 5% beyond its estimate.
        assert 0.85 <= peak / float(estimate) <= 1.05, output


def test_campaign_running_out_of_memory_on_both_gpus_ends_the_job_once() -> None:
    script = [SCRIPTS / "gpu_faults.py", "--", "memory"]
    output = job(*script, NULL_CUDA_MEMORY="2000000000").finish(3)
    last = output.splitlines()[-1]
    assert re.search(r"samples \[6\]: OutOfMemoryError.* 1.86 GiB .* local_batch_size", last), (
        output
    )
    assert "lost worker" not in output


def test_campaign_a_nondeterministic_kernel_names_the_key_or_is_allowed_by_the_script() -> None:
    script = [SCRIPTS / "gpu_faults.py", "--"]
    last = job(*script, "strict").finish(3).splitlines()[-1]
    assert "histc" in last and "--elastic.reduction=fast" in last
    assert "finished: step 4" in job("--fresh", *script, "warn_only").finish()


def test_campaign_models_are_placed_and_determinism_is_explained() -> None:
    process = on_gpus(PYTHON, SCRIPTS / "two_gpus.py", NULL_CUDA_MEMORY="2000000000")
    output = process.finish(1)
    assert "all checks have passed" in output, output
    assert output.count("a GPU that this worker does not own") == 1
    assert re.search("the worker of cuda:1 holds .* on cuda:0, which is another worker's", output)
    assert "--elastic.reduction=fast" in output.splitlines()[-1], output


def launches(kernel: str) -> list[int]:
    """The thread blocks of each logged launch of a kernel with this in its name."""
    logs = "".join(path.read_text() for path in Path("logs").iterdir())
    grids = re.findall(rf"(?m)^launch \S+ (\S+) \S*{kernel}", logs)
    return [math.prod(map(int, grid.split(","))) for grid in grids]


FLASH_BACKWARD = "flash_bwd_dq_dk_dv"
MASKED_BACKWARD = "fmha_cutlassB"


@pytest.fixture(scope="module")
def two_scripts(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """Their folder and output. They share a process, because the null runtime needs a cold one."""
    scripts = [str(SCRIPTS / name) for name in ("masked_on_gpu.py", "gpu_loaders.py")]
    code = f"import runpy\nfor script in {scripts}: runpy.run_path(script, run_name='__main__')"
    with contextlib.chdir(folder := tmp_path_factory.mktemp("two_scripts")):
        return folder, on_gpus(PYTHON, "-c", code).finish()


def test_loader_workers_load_although_cuda_fails_after_a_fork(two_scripts) -> None:
    _, output = two_scripts
    # The trainer loads the first of the four steps itself.
    assert output.count("loaded by a worker") >= 6, output


def test_masked_attention_fills_the_gpu_and_new_memory_is_not_filled(two_scripts) -> None:
    folder, output = two_scripts
    os.chdir(folder)
    assert "warning" not in output and "is from elastic._kernels.autotuner" in output, output
    # The self-check comes first. Then there are five trial passes and two steps.
    assert launches(FLASH_BACKWARD)[-7:] == [136] * 7 and not launches(MASKED_BACKWARD)
    assert len(launches("FillFunctor")) < 1000


def test_campaign_a_script_keeps_its_own_mode_and_old_gpus_their_kernel() -> None:
    script = SCRIPTS / "masked_on_gpu.py"
    on_gpus(PYTHON, script, "own_mode").finish()
    assert len(launches("FillFunctor")) > 1000 and not launches(MASKED_BACKWARD)
    shutil.rmtree("logs")
    assert "warning" not in on_gpus(PYTHON, script, NULL_CUDA_GPU="T4").finish()
    assert not launches(FLASH_BACKWARD)


@pytest.mark.parametrize("gpu", ["H100", "A100", "A10G"])
def test_campaign_flash_attention_takes_padded_packed_and_windowed_layouts(gpu: str) -> None:
    on_gpus(PYTHON, SCRIPTS / "varlen_on_gpu.py", NULL_CUDA_GPU=gpu).finish()
    blocks = launches(FLASH_BACKWARD)
    assert len(blocks) == 8 and min(blocks) >= {"H100": 132, "A100": 108, "A10G": 80}[gpu]


@pytest.mark.parametrize("has_choices", [True, False])
def test_campaign_a_job_continues_with_the_kernels_that_it_began_with(has_choices: bool) -> None:
    """Without the choices, a job has the facts that releases up to 0.3.0 stored."""
    command = [ELASTIC, "run", "--standalone=1", "--nproc-per-node=1", SCRIPTS / "masked_on_gpu.py"]
    variables = ["ELASTIC_PIN_AUTOTUNER", "ELASTIC_VARLEN_ATTENTION"]
    turned_off = dict.fromkeys(variables, "0") | {"CUBLAS_WORKSPACE_CONFIG": ":4096:8"}
    on_gpus(*command, **({} if has_choices else turned_off)).finish()
    shutil.rmtree("logs")
    output = on_gpus(*command, "--training.steps=4").finish()
    assert "finished: step 4" in output and "canary" not in output, output
    assert "elastic: warning" not in output, output
    assert ("is from elastic._kernels.autotuner" in output) == has_choices
    assert f"the workspace is {None if has_choices else ':4096:8'}" in output
    assert set(launches(MASKED_BACKWARD)) == (set() if has_choices else {8})
    assert bool(launches(FLASH_BACKWARD)) == has_choices


def test_a_script_does_not_train_with_a_wrong_reduction_kernel() -> None:
    Process(ELASTIC, "init").finish()
    command = [ELASTIC, "run", "train.py", "--standalone=1", "--training.steps=1"]
    output = on_gpus(*command, NULL_CUDA_WRONG="elastic_add").finish(3)
    assert "kernel elastic_add gives other values" in output and "check_kernels" in output
