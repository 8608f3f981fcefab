"""`make test` runs these tests through chaos-tests/tests/suite/python.rs."""

import compileall
import gc
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from harness import PROGRAMS, PYTHON, ROOT, Process

OWN_FOLDER = pytest.StashKey[str]()


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Gives this process its own folder. Processes that share pytest's race to clean it up."""
    if not config.option.basetemp:
        config.option.basetemp = config.stash[OWN_FOLDER] = tempfile.mkdtemp(prefix="pytest-")


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    if exitstatus == 0 and OWN_FOLDER in session.config.stash:
        shutil.rmtree(session.config.stash[OWN_FOLDER], ignore_errors=True)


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


class MockCloud(BaseHTTPRequestHandler):
    """Denies access. A closed port would be retried for seconds."""

    error_message_format = "<Error><Code>AccessDenied</Code><Message>%(message)s</Message></Error>"

    def do_GET(self) -> None:
        self.send_error(403, "MockCloud denies all")

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(scope="session", autouse=True)
def clouds() -> Iterator[None]:
    """Points every cloud's buckets and credential service at loopback, with made-up keys.

    Even `elastic plan` opens the buckets that a job names. A test that needs a working bucket sets
    AWS_ENDPOINT_URL again.
    """
    for name in [it for it in os.environ if it.startswith(("AWS_", "GOOGLE_", "GCE_", "AZURE_"))]:
        del os.environ[name]
    with ThreadingHTTPServer(("127.0.0.1", 0), MockCloud) as server:
        threading.Thread(target=server.serve_forever, args=[0.1], daemon=True).start()
        host = f"127.0.0.1:{server.server_port}"
        url = f"http://{host}"
        os.environ.update(
            AWS_ENDPOINT_URL=url,
            AWS_ACCESS_KEY_ID="testing",
            AWS_SECRET_ACCESS_KEY="testing",
            AWS_METADATA_ENDPOINT=url,
            AWS_EC2_METADATA_DISABLED="true",
            GOOGLE_BASE_URL=url,
            GOOGLE_BEARER_TOKEN="testing",
            GCE_METADATA_HOST=host,
            GCE_METADATA_IP=host,
            AZURE_STORAGE_CONNECTION_STRING=f"AccountName=testing;AccountKey=a2V5;BlobEndpoint={url}",
        )
        yield
        server.shutdown()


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
