"""The versions that a fleet's nodes install, and the requirements that would fail there."""

import json
import os
import re
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import boto3
import pytest
from commands import elastic
from test_init_spot import COMMAND, WHEEL
from test_spot_page import alerts  # noqa: F401

SCRIPT = ["transformers", "accelerate", "peft"]
FLA = "flash-linear-attention"
GIT = {"direct_url.json": '{"url": "https://example.com/it", "vcs_info": {}}'}
FILE = {"direct_url.json": '{"url": "file:///it.whl", "archive_info": {}}'}
CONDA = {"direct_url.json": '{"url": "file:///conda/work", "dir_info": {}}', "INSTALLER": "conda"}
# Real releases, with their dependencies among each other.
TORCH = ("2.11.0", "triton==3.6.0")
MACHINE = {
    "torch": TORCH,
    "triton": ("3.6.0",),
    "numpy": ("2.2.6",),
    "transformers": ("4.57.1", "tokenizers>=0.22.0,<=0.23.0", "numpy>=1.17"),
    "tokenizers": ("0.22.1",),
    "accelerate": ("1.10.1", "torch>=2.0.0", "numpy>=1.17,<3"),
    "peft": ("0.17.1", "torch>=1.13.0", "transformers", "accelerate>=0.21.0"),
}
NEWER = {"transformers": ("5.27.1", "tokenizers>=0.23.1,<0.24"), "tokenizers": ("0.23.3",)}
VISION = {"torchvision": ("0.21.0", "torch==2.6.0"), "torch": ("2.6.0", "triton==3.2.0")}
EARLIER = "torch==2.11.0\ntriton==3.6.0\ntransformers==4.57.1\ntokenizers==0.22.1\npeft==0.17.1\n"
ENGINE = {"packages": [], "oldest_torch": ["2.11", "the engine"]}
# What differs on this machine, requirements.txt, the request, some of the pins, and a warning.
CASES = {
    "as tried": ({}, "peft>=0.1", {}, "torch==2.11.0 triton==3.6.0 tokenizers==0.22.1", None),
    "cpu": ({"torch": ("2.16.0+cpu",)}, "", {}, "torch==2.16.0 triton==3.9.0", None),
    "cu128": ({"torch": ("2.11.0+cu128", TORCH[1])}, "", ENGINE, "torch==2.11.0", None),
    "conda": ({"torch": ("2.10.0.post302", CONDA)}, "", {}, "torch==2.10.0 triton==", None),
    "nightly": ({"torch": ("2.17.0.dev20270101+cu130",)}, "", {}, "torch==2.16.0", "nightly"),
    "ngc": ({"torch": ("2.9.0a0+145a3a7bda.nv25.10",)}, "", {}, "torch==2.11.0", "NGC"),
    "old nccl": (VISION, "torchvision", {}, "torch==2.11.0 torchvision== triton==", "NCCL"),
    "a lower bound": (VISION, "torchvision>=0.15", {}, "torch==2.11.0 torchvision==", "NCCL"),
    "ngc's vision": (
        {"torchvision": ("0.24.0a0+094e7af5", "torch")},
        "torchvision",
        {},
        "torch==2.11.0 torchvision==",
        "NGC",
    ),
    "own triton": ({"triton": ("3.7.1",)}, "", {}, "torch==2.11.0 triton==", "rules out"),
    "open triton": ({"torch": ("2.16.0+cpu",)}, "triton>=3", {}, "triton==3.9.0", None),
    "a new dependency": (
        {
            "transformers": (*NEWER["transformers"], "huggingface-hub>=1.5,<3"),
            "tokenizers": ("0.23.3",),
            "huggingface-hub": ("2.0.0",),
        },
        "huggingface-hub>=0.20",
        {"earlier": EARLIER},
        "transformers==4.57.1 tokenizers==0.22.1 huggingface-hub==",
        "they keep those of fleet",
    ),
    "a newer package": (
        NEWER | {"trl": ("1.20.0", "transformers>=5"), "accelerate": ("1.16.0", "torch")},
        "trl>=1.20",
        {"earlier": EARLIER},
        "trl==1.20.0 transformers==5.27.1 tokenizers==0.23.3",
        "round differently",
    ),
    "old engine": ({"torch": ("2.9.1",)}, "", ENGINE, "torch==2.11.0", "the engine needs"),
    "old numpy": ({"numpy": ("1.24.4",)}, "", {}, "numpy==2.4.6", "Python 3.12"),
    "from git": (
        {"transformers": ("5.28.0.dev0", "tokenizers>=0.22,<0.24", GIT)},
        "transformers",
        {},
        "transformers==5.27.1 tokenizers==0.23.3 peft==0.17.1",
        "from source",
    ),
    "from a file": ({"peft": ("0.17.1", FILE)}, "peft", {}, "peft==0.22.0", "from a file"),
    "another version": (
        {},
        "transformers==5.27.0",
        {},
        "transformers==5.27.0 tokenizers== peft==0.17.1 torch==2.11.0",
        "transformers 5.27.0, not 4.57.1",
    ),
    "an older major version": (
        NEWER | {"peft": ("0.22.0", "transformers")},
        "transformers<5\ndatasets\ntrl",
        {},
        "transformers== peft== datasets== trl== torch==2.11.0",
        "peft unpinned",
    ),
    "an older major version than the fleet's": (
        NEWER,
        "transformers<5",
        {"earlier": "transformers==5.27.1\ndatasets==5.2.0\n"},
        "transformers== datasets==",
        "datasets unpinned, not 5.2.0",
    ),
    "a later patch than the fleet's": (
        NEWER,
        "transformers~=5.27.1",
        {"earlier": "transformers==5.27.0\ndatasets==5.1.0\n"},
        "datasets==5.1.0",
        "transformers",
    ),
    "an older user of torch": (
        {"bitsandbytes": ("0.50.2", "torch>=2.3,<3")},
        "bitsandbytes==0.39.0",
        {},
        "bitsandbytes==0.39.0 torch==2.11.0 triton==3.6.0",
        "0.39.0, not 0.50.2",
    ),
    "another torch": ({}, "torch==2.14.1", {}, "torch==2.14.1 triton==3.8.0", "not 2.11.0"),
    "a range": ({}, "transformers<4.56", {}, "transformers== tokenizers==", "unpinned"),
    "a dependency": ({}, "tokenizers<0.22", {}, "transformers== tokenizers==", "unpinned"),
    "markers": ({}, "numpy==1.24.4; python_version<'3.12'", {}, "numpy==2.2.6", None),
    "earlier": (
        NEWER | {"torch": ("2.16.0+cpu",)},
        "",
        {"earlier": EARLIER},
        " ".join(EARLIER.split()),
        "they keep those of fleet",
    ),
    "an upgrade": (
        NEWER,
        "transformers>=5",
        {"earlier": EARLIER},
        "transformers==5.27.1 tokenizers==0.23.3 peft==0.17.1",
        "round differently",
    ),
    "kernels": (
        NEWER,
        "",
        {"packages": [*SCRIPT, FLA, "bitsandbytes"], "has_tilelang": True},
        f"{FLA}==0.6.2 tilelang==0.1.17 bitsandbytes==0.50.2",
        None,
    ),
    "older kernels": ({}, "", {"packages": [*SCRIPT, FLA]}, f"{FLA}==0.5.2", None),
    "a model's modules": (
        {"timm": ("1.0.20", "torch"), "wrapper": ("1", "timm")},
        "",
        {"imports": ["wrapper"]},
        "timm==1.0.20 wrapper==1",
        None,
    ),
}


def install(packages, folder="site"):
    for name, (version, *more) in packages.items():
        info = Path(folder, f"{name.replace('-', '_')}-0.dist-info")
        info.mkdir(parents=True, exist_ok=True)
        needs = [f"Requires-Dist: {it}" for it in more if isinstance(it, str)]
        files = {"METADATA": "\n".join([f"Name: {name}", f"Version: {version}", *needs])}
        for file, text in (files | next((it for it in more if isinstance(it, dict)), {})).items():
            (info / file).write_text(text)


def choose(packages, requirements, /, **request):
    """Returns the pins and the warnings on a machine that has only these packages."""
    from _elastic import pins

    install(MACHINE | packages)
    data = requirements if isinstance(requirements, bytes) else requirements.encode()
    Path("requirements.txt").write_bytes(data)
    defaults = {"requirements": "requirements.txt", "packages": SCRIPT, "imports": []}
    defaults |= {"has_tilelang": False, "oldest_torch": ["2.7", "NCCL 2.26"], "on_gpu": True}
    defaults |= {"earlier": None, "earlier_place": "fleet", "release": "0.5.0"}
    defaults |= {"copied": ["./requirements.txt", "./vendor"], "secrets": ["TOKEN"]}
    pins.installed.cache_clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", [os.path.abspath("site")])
        answer = pins.choose(pins.Request(**defaults | request))
    return answer["pins"], "\n".join(answer["warnings"])


@pytest.fixture(scope="module", autouse=True)
def lazy_imports():
    """`choose` empties `sys.path`."""
    import encodings.utf_8_sig
    import encodings.utf_16  # noqa: F401

    assert metadata.distribution("torch").metadata


@pytest.mark.parametrize("case", CASES)
def test_nodes_get_the_versions_that_were_tried_if_they_can(case):
    packages, requirements, request, expected, warning = CASES[case]
    pins, said = choose(packages, requirements, **request)
    found = dict(line.split("==") for line in pins.splitlines()[1:])
    expected = dict(it.split("==") for it in expected.split())
    assert {name: found.get(name, "") for name in expected} == expected, said
    assert warning in said if warning else not said


# PyPI has no elastic, and pip evaluates markers for its own Python.
@pytest.mark.parametrize("case", [it for it in CASES if it not in ("the extra", "markers")])
def test_campaign_pip_accepts_the_pins(case, pip):
    packages, requirements, request, *_ = CASES[case]
    Path("pins.txt").write_text(choose(packages, requirements, **request)[0])
    names = [*request.get("packages", SCRIPT), *["tilelang"] * ("has_tilelang" in request)]
    line = "install -q --dry-run --target=none --python-version=3.12 --only-binary=:all: --report=-"
    line += " -c pins.txt -r requirements.txt torch>=2.6 numpy"
    report = json.loads(subprocess.check_output([*pip, *line.split(), *names]))
    versions = {it["metadata"]["name"]: it["metadata"]["version"] for it in report["install"]}
    [nccl] = [version for name, version in versions.items() if name.startswith("nvidia-nccl")]
    assert nccl >= "2.26"


@pytest.fixture(scope="module")
def pip(tmp_path_factory):
    """From 25.3 on, a dry run downloads only metadata."""
    folder = tmp_path_factory.mktemp("pip")
    subprocess.run([sys.executable, "-m", "pip", "install", "-qt", folder, "pip>=25.3"], check=True)
    return ["env", f"PYTHONPATH={folder}", sys.executable, "-m", "pip"]


COMMIT = "0123456789" * 4
# As pip, uv, Poetry and conda write them.
LINES = {
    "-e /home/me/lib": "paths that the nodes lack",
    "-e file:///home/me/lib": "paths that the nodes lack",
    "lib @ file:///home/conda/feedstock_root/build_artifacts/lib_17/work": "paths that the nodes",
    'lib @ file:///home/me/lib ; python_version >= "3.10"': "paths that the nodes lack",
    "lib @ git+file:///home/me/lib@" + COMMIT: "paths that the nodes lack",
    "/home/me/lib-1-py3-none-any.whl": "paths that the nodes lack",
    "~/lib": "paths that the nodes lack",
    "../lib": "paths that the nodes lack",
    "--find-links=/opt/wheels": "paths that the nodes lack",
    "-i file:///srv/simple": "paths that the nodes lack",
    "-e .": "need an --include",
    ".[train]": "need an --include",
    "libs/mine": "need an --include",
    "lib-1-py3-none-any.whl": "need an --include",
    "-f wheels": "need an --include",
    "-rmore.txt": "need an --include",
    "--constraint more.txt": "need an --include",
    "-r vendor/nested.txt": "vendor/nested.txt has paths",
    "--extra-index-url http://localhost:3141/simple": "a server on this machine",
    "--pre --extra-index-url https://download.pytorch.org/whl/cpu": "without CUDA",
    "--prefer-binary --find-links /opt/wheels": "paths that the nodes lack",
    "https://example.com/flash_attn-2.8.3-cp310-cp310-linux_x86_64.whl": "another Python",
    "https://example.com/lib-1-py3-none-macosx_11_0_arm64.whl": "another Python",
    "https://example.com/lib-1-cp312-cp312-manylinux_2_28_x86_64.whl": None,
    "https://example.com/lib-1-cp39-abi3-linux_x86_64.whl": None,
    "./vendor/données": None,
    "--no-index": "from PyPI",
    f"-e git+ssh://git@example.com/me/lib.git@{COMMIT}#egg=lib": "SSH key",
    "git+https://example.com/me/lib": "no commit",
    "-i https://${PASSWORD}@example.com/simple": "--secret",
    "numpy==2.2.6 \\\n    --hash=sha256:00 \\\n    --hash=sha256:11\n    # via torch": "hashes",
    "numpy=2.2.6=py312h72c5963_0": "cannot read",
    "torch==2.11.0+cpu": "without CUDA",
    "--extra-index-url https://download.pytorch.org/whl/cpu": "without CUDA",
    "torch==2.11.0+cu128": "PyPI lacks",
    "torch==2.6.0": "NCCL",
    "pyobjc-core==11.1": "this machine lacks",
    f"elastic-train @ git+https://example.com/elastic@{COMMIT}": "another copy of elastic",
    "elastic_train==0.4.0": "another elastic",
    "elastic-train==0.5.0": None,
    "pyobjc-core==11.1 ; sys_platform == 'darwin'": None,
    "-e ./vendor/lib[train]  # ours": None,
    "-r requirements.txt": None,
    "-i https://${TOKEN}@example.com/simple": None,
    "--extra-index-url https://download.pytorch.org/whl/cu128\ntorch==2.11.0+cu128": None,
    f"git+https://example.com/me/lib.git@{COMMIT}": None,
    "\ufeffNumPy == 2.2.6\r\n--prefer-binary\r\n": None,
}


@pytest.mark.parametrize("line", LINES)
def test_a_requirement_of_one_machine_gets_a_warning(line):
    Path("vendor").mkdir()
    Path("vendor/nested.txt").write_text("-e /home/me/lib\n")
    said = choose({}, line)[1]
    assert LINES[line] in said if LINES[line] else not said


@pytest.mark.parametrize(
    "source", ["transformers @ {}", "{}", "-e {}#egg=transformers", "./vendor/transformers"]
)
def test_a_package_from_a_url_gets_no_pin(source):
    url = f"git+https://example.com/huggingface/transformers.git@{COMMIT}"
    pins, _ = choose({}, source.format(url).encode("utf-16"))
    assert "transformers" not in pins and "torch==" in pins


def write(folder, torch, flags=""):
    """Returns the fleet's torch and the output, on a machine with another torch."""
    # `python -m` looks in the current folder first.
    install({"torch": (torch,)}, ".")
    Path(WHEEL).touch()
    command = re.sub(r" --checkpoint.folder[ =]\S+", "", COMMAND) if flags else COMMAND
    said = elastic(f"{command} {flags}".replace("init fleet", f"init {folder}"))
    [pin] = [it for it in Path(folder, "pins.txt").read_text().split() if "torch==" in it]
    return pin.partition("==")[2], said


def test_new_files_keep_the_pins_of_the_same_jobs_earlier_ones():
    elastic("init")
    assert write("first", "2.14.1+cpu")[0] == "2.14.1"
    [pip] = [it for it in Path("first/run.sh").read_text().splitlines() if "pip install" in it]
    assert pip.endswith(f"-c ../pins.txt ../{WHEEL}")
    stack = Path("first/stack.yaml").read_text()
    assert "if true && ! command -v c++" in stack
    assert "policy/AmazonSSMManagedInstanceCore" not in stack
    pin, said = write("second", "2.16.0")
    assert pin == "2.14.1" and "they keep those of ./first" in said
    assert write("other", "2.16.0", "--checkpoint.folder s3://bucket/other")[0] == "2.16.0"
    # 0.5.0 wrote the same down.sh, and no pins.
    shutil.rmtree("second")
    os.remove("first/pins.txt")
    assert write("third", "2.16.0")[0] == "2.11.0"


@pytest.mark.usefixtures("alerts")
def test_campaign_new_files_keep_the_pins_of_the_latest_launch():
    elastic("init")
    bucket = "--checkpoint.folder s3://my-bucket/run"

    def launch(name, **files):
        for file, text in files.items():
            key = f"run-fleet/launches/{name}/{file.replace('_', '.')}"
            boto3.client("s3").put_object(Bucket="my-bucket", Key=key, Body=text)

    launch("20270101T000000", run_sh="", ready="true")
    assert write("engine", "2.16.0", bucket)[0] == "2.11.0"
    script = re.sub(r"--checkpoint.folder[ =]\S+", f"{bucket} --include text.txt", COMMAND)
    script = script.replace("job.toml", "train.py")
    assert "launches/20270101T000000 fixed no versions" in elastic(script)
    launch("20270102T000000", pins_txt="torch==2.14.1\n", ready="true")
    launch("20270103T000000", pins_txt="torch==2.15.0\n")
    assert write("again", "2.16.0", bucket)[0] == "2.14.1"


def test_the_engines_fleet_needs_no_python(monkeypatch):
    elastic("init")
    monkeypatch.setenv("ELASTIC_PYTHON", "/missing")
    pin, said = write("fleet", "2.16.0")
    assert pin == "2.11.0" and "were not read" in said
