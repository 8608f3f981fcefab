"""`make test` runs these tests through chaos-tests/tests/suite/python.rs."""

import compileall
import gc
import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from harness import PROGRAMS, PYTHON, ROOT, Process


@pytest.fixture(scope="session", autouse=True)
def package(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Puts the package together with the extension module and the program that cargo built."""
    site = tmp_path_factory.mktemp("site")
    source = ROOT / "elastic/python/package"
    # Under PYTHONDONTWRITEBYTECODE, every process would compile it again. The copy keeps the files'
    # times, so all sessions share this bytecode.
    compileall.compile_dir(source, quiet=1)
    # Another session may be writing bytecode under a temporary name.
    shutil.copytree(source, site, ignore=shutil.ignore_patterns("*.pyc.*"), dirs_exist_ok=True)
    compileall.compile_dir(site, quiet=1)  # The checkout may be read-only.
    (site / "_elastic/native.abi3.so").symlink_to(PROGRAMS / "libelastic_native.so")
    (site / "_elastic/bin").mkdir()
    (site / "_elastic/bin/elastic").symlink_to(PROGRAMS / "elastic")
    sys.path.insert(0, str(site))
    os.environ.update(PYTHONPATH=str(site), ELASTIC_PYTHON=PYTHON)
    os.environ.update(CUDA_VISIBLE_DEVICES="", HF_HUB_OFFLINE="1")


@pytest.fixture(autouse=True)
def sandbox(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    # Each `Trainer.train` collects garbage, and would visit all that earlier tests have imported.
    gc.collect()
    gc.freeze()
    yield
    while Process.started:
        Process.started.pop().kill()


@pytest.fixture
def cold(monkeypatch: pytest.MonkeyPatch) -> None:
    """Real interpreters, for tests of the process itself. Each one imports torch."""
    monkeypatch.setenv("ELASTIC_TEST_COLD", "1")
