"""The rules that the null runtime adds to its empty functions. Each case has its own process."""

import ctypes
import multiprocessing
import os
import time
from collections.abc import Callable
from ctypes import byref, c_float, c_int, c_size_t, c_void_p
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

NOT_INITIALIZED, NOT_READY, ILLEGAL_ADDRESS, EXECUTION_FAILED = 3, 600, 700, 13
UINT8, SUM = 1, 0
FOLDER = Path(os.environ["NULL_CUDA_DIR"])

cuda, nccl = ctypes.CDLL("libcuda.so.1"), ctypes.CDLL("libnccl.so.2")
fork = multiprocessing.get_context("fork")


class UniqueId(ctypes.Structure):
    _fields_ = (("bytes", ctypes.c_ubyte * 128),)


def run(*cases: Callable[[], None]) -> None:
    processes = [fork.Process(target=case) for case in cases]
    for process in processes:
        process.start()
    for process in processes:
        process.join(120)
        process.kill()
    assert all(process.exitcode == 0 for process in processes)


def matmul(size: int = 1) -> int:
    return int(cuda.cublasGemmEx(None, 0, 0, size, size, size))


CALLS: dict[str, Callable[[], int]] = {
    "launch": lambda: int(cuda.cuLaunchKernel(b"kernel", 1, 1, 1, 1, 1, 1, 0, None)),
    "cublas": matmul,
    "query": lambda: int(cuda.cuStreamQuery(None)),
    "synchronize": lambda: int(cuda.cudaStreamSynchronize(None)),
}


def an_error_sticks(first: str) -> None:
    (FOLDER / "sticky.0").write_text(f"{first} 2 {ILLEGAL_ADDRESS}")
    assert [call() for call in CALLS.values()] == [0] * len(CALLS)
    assert CALLS[first]() != 0
    assert not (FOLDER / "sticky.0").exists()
    for name, call in CALLS.items():
        assert call() == (EXECUTION_FAILED if name == "cublas" else ILLEGAL_ADDRESS)
    assert cuda.cudaMalloc(byref(c_void_p()), c_size_t(1)) == ILLEGAL_ADDRESS
    assert cuda.cudaGetLastError() == cuda.cudaGetLastError() == ILLEGAL_ADDRESS
    assert cuda.cuDeviceGetCount(byref(c_int())) == 0


def a_fork_fails_only_after_the_first_call() -> None:
    def returns(code: int) -> None:
        assert cuda.cuInit(0) == cuda.cudaGetDevice(byref(c_int())) == code

    run(lambda: returns(0))
    returns(0)
    run(lambda: returns(NOT_INITIALIZED))


def a_kernel_takes_its_time_and_the_host_sleeps() -> None:
    os.environ.update(NULL_CUDA_GPU="A100", NULL_CUDA_TIME="100")
    start, end, milliseconds = c_void_p(), c_void_p(), c_float()
    cuda.cudaEventCreate(byref(start))
    cuda.cudaEventCreate(byref(end))
    began = time.monotonic()
    cuda.cudaEventRecord(start, None)
    # 2e12 operations at 312e12 a second.
    matmul(10_000)
    cuda.cudaEventRecord(end, None)
    assert cuda.cudaEventQuery(end) == NOT_READY or time.monotonic() - began > 0.64
    assert cuda.cudaEventSynchronize(end) == 0
    assert time.monotonic() - began > 0.64
    assert time.process_time() < 0.3
    assert cuda.cudaEventElapsedTime(byref(milliseconds), start, end) == 0
    assert milliseconds.value > 640


def received_bytes() -> int:
    """Of all TCP sockets of this process."""
    total = 0
    for name in os.listdir("/proc/self/fd"):
        info = ctypes.create_string_buffer(256)
        # IPPROTO_TCP and TCP_INFO, whose tcpi_bytes_received is at 128.
        if not ctypes.CDLL(None).getsockopt(int(name), 6, 11, info, byref(c_int(len(info)))):
            total += int.from_bytes(info.raw[128:136], "little")
    return total


def socket_threads() -> int:
    names = [path.read_text() for path in Path("/proc/self/task").glob("*/comm")]
    return sum(name.startswith("NCCL SockR") for name in names)


def sockets_carry_an_all_reduce(rank: int, pipe: Connection, cloud: str, threads: int) -> None:
    os.environ.update(NCCL_HOSTID=f"host{rank}", REAL_NCCL_CLOUD=cloud)
    os.environ.update(NCCL_MAX_NCHANNELS="1", NCCL_SET_THREAD_NAME="1")
    cuda.cudaSetDevice(rank)
    unique, comm, buffer, size = UniqueId(), c_void_p(), c_void_p(), 9_000_000
    if rank == 0:
        nccl.ncclGetUniqueId(byref(unique))
        pipe.send(bytes(unique))
    else:
        unique = UniqueId.from_buffer_copy(pipe.recv())
    assert nccl.ncclCommInitRank(byref(comm), 2, unique, rank) == 0
    cuda.cudaMalloc(byref(buffer), c_size_t(size))
    before = received_bytes()
    assert nccl.ncclAllReduce(buffer, buffer, c_size_t(size), UINT8, SUM, comm, None) == 0
    assert cuda.cudaDeviceSynchronize() == 0
    # Each of two ranks receives one half twice.
    assert size <= received_bytes() - before < 1.01 * size
    assert socket_threads() == threads
    pipe.send(None)
    pipe.recv()


def on_two_hosts(cloud: str, threads: int) -> None:
    first, second = multiprocessing.Pipe()
    run(
        lambda: sockets_carry_an_all_reduce(0, first, cloud, threads),
        lambda: sockets_carry_an_all_reduce(1, second, cloud, threads),
    )


for kind in CALLS:
    run(partial(an_error_sticks, kind))
run(a_fork_fails_only_after_the_first_call, a_kernel_takes_its_time_and_the_host_sleeps)
on_two_hosts("aws", threads=2)
on_two_hosts("gcp", threads=4)
on_two_hosts("none", threads=0)
