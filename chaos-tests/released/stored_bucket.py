"""Serves the files of a job that was stored from a bucket."""

import contextlib
import subprocess
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from xml.etree import ElementTree

from driver import TIMEOUT_S, Elastic

# It prints its port, and ends when its input closes.
SERVER = """
import logging, sys
from moto.server import ThreadedMotoServer
logging.disable(logging.INFO)
server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
server.start()
print(server.get_host_and_port()[1], flush=True)
sys.stdin.read()
"""
# moto reads the service from the credential, and checks no signature.
HEADERS = {"Authorization": "AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request"}


@contextlib.contextmanager
def serving(elastic: Elastic) -> Iterator[Callable[[], None]]:
    """Uploads the folder `bucket` to s3://bucket on loopback. Yields a function to download it."""

    def request(method: str, path: str, body: bytes = b"") -> bytes:
        with contextlib.closing(HTTPConnection(address, timeout=TIMEOUT_S)) as client:
            client.request(method, f"/{path}", body, HEADERS)
            if (response := client.getresponse()).status != 200:
                raise RuntimeError(f"{method} {path}: {response.status} {response.read()!r}")
            return response.read()

    def download() -> None:
        for key in ElementTree.fromstring(request("GET", "bucket")).iterfind(".//{*}Key"):
            file = elastic.folder / f"bucket/{key.text}"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(request("GET", f"bucket/{key.text}"))

    command = [elastic.environment["ELASTIC_TEST_PYTHON"], "-c", SERVER]
    # The fork server declines a process with a library path of its own.
    command = ["env", "-u", "LD_LIBRARY_PATH", *command]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdout
        address = f"127.0.0.1:{int(server.stdout.readline())}"
        elastic.environment |= {
            "AWS_ENDPOINT_URL_S3": f"http://{address}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_REGION": "us-east-1",
            "NO_PROXY": "127.0.0.1",
        }
        request("PUT", "bucket")
        for file in elastic.folder.glob("bucket/**/*"):
            if file.is_file():
                request("PUT", str(file.relative_to(elastic.folder)), file.read_bytes())
        yield download
