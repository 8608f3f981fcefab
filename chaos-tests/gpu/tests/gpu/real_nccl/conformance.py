"""The behavior of NCCL that the product relies on. It holds for the real library and the double.

Each case runs in two processes, which are the ranks of one communicator.
"""

import ctypes
import multiprocessing
import os
import sys
import time
from collections.abc import Callable
from ctypes import byref, c_int, c_size_t, c_void_p
from multiprocessing.connection import Connection

SUCCESS, INVALID_ARGUMENT, REMOTE_ERROR, IN_PROGRESS = 0, 4, 6, 7
UINT8, SUM, UNDEFINED = 1, 0, -(2**31)
COUNT = c_size_t(1024)
TIMEOUT = 60

cuda, nccl = ctypes.CDLL("libcuda.so.1"), ctypes.CDLL("libnccl.so.2")
nccl.ncclGetErrorString.restype = nccl.ncclGetLastError.restype = ctypes.c_char_p


class UniqueId(ctypes.Structure):
    _fields_ = (("bytes", ctypes.c_ubyte * 128),)


class Config(ctypes.Structure):
    """`ncclConfig_t` of version 2.26."""

    _fields_ = (
        ("size", c_size_t),
        ("magic", ctypes.c_uint),
        ("version", ctypes.c_uint),
        ("blocking", c_int),
        ("cluster_size_and_ctas", c_int * 3),
        ("net_name", c_void_p),
        ("split_share_and_traffic_class", c_int * 2),
    )


NON_BLOCKING = byref(
    Config(ctypes.sizeof(Config), 0xCAFEBEEF, 22600, 0, (UNDEFINED,) * 3, None, (UNDEFINED,) * 2)
)


def last_error() -> str:
    return str(nccl.ncclGetLastError(None).decode(errors="replace"))


def becomes(read: Callable[[], object], wanted: object) -> None:
    end = time.monotonic() + TIMEOUT
    while (found := read()) != wanted:
        assert time.monotonic() < end, f"{found} did not become {wanted}: {last_error()}"
        time.sleep(0.002)


def stays(read: Callable[[], object], wanted: object) -> None:
    for _ in range(10):
        assert (found := read()) == wanted, f"{wanted} became {found}"
        time.sleep(0.005)


class Rank:
    def __init__(self, rank: int, pipe: Connection) -> None:
        self.rank, self.pipe = rank, pipe
        self.comm, self.stream, self.buffer, context = (c_void_p() for _ in range(4))
        cuda.cuDevicePrimaryCtxRetain(byref(context), rank)
        cuda.cuCtxSetCurrent(context)
        cuda.cuStreamCreate(byref(self.stream), 1)
        cuda.cuMemAllocAsync(byref(self.buffer), COUNT, self.stream)

    def meet(self) -> None:
        self.pipe.send(None)
        self.pipe.recv()

    def begin(self) -> None:
        unique = UniqueId()
        if self.rank == 0:
            nccl.ncclGetUniqueId(byref(unique))
            self.pipe.send(bytes(unique))
        else:
            unique = UniqueId.from_buffer_copy(self.pipe.recv())
        code = nccl.ncclCommInitRankConfig(byref(self.comm), 2, unique, self.rank, NON_BLOCKING)
        assert code == IN_PROGRESS and self.comm

    def connect(self) -> None:
        self.begin()
        becomes(self.state, SUCCESS)
        self.meet()

    def state(self) -> int:
        state = c_int()
        assert nccl.ncclCommGetAsyncError(self.comm, byref(state)) == SUCCESS
        return state.value

    def is_idle(self) -> bool:
        return not cuda.cuStreamQuery(self.stream)

    def launch(self, name: str) -> tuple[int, int]:
        """The codes of the operation and of the end of its group."""
        peer = 1 - self.rank
        arguments = {
            "AllReduce": (self.buffer, self.buffer, COUNT, UINT8, SUM),
            "Broadcast": (self.buffer, self.buffer, COUNT, UINT8, 1),
            "Send": (self.buffer, COUNT, UINT8, peer),
            "Recv": (self.buffer, COUNT, UINT8, peer),
        }[name]
        nccl.ncclGroupStart()
        code = getattr(nccl, f"nccl{name}")(*arguments, self.comm, self.stream)
        return code, nccl.ncclGroupEnd()

    def start(self, name: str) -> None:
        assert self.launch(name) == (SUCCESS, IN_PROGRESS)

    def finish(self) -> None:
        becomes(self.state, SUCCESS)
        becomes(self.is_idle, True)
        self.meet()

    def split(self, child: c_void_p) -> None:
        assert nccl.ncclCommSplit(self.comm, 0, self.rank, byref(child), NON_BLOCKING) == SUCCESS

    def abort(self) -> None:
        assert nccl.ncclCommAbort(self.comm) == SUCCESS
        becomes(self.is_idle, True)


def initialization_waits_for_all_ranks_and_can_be_aborted(own: Rank) -> None:
    assert (nccl.ncclGroupStart(), nccl.ncclGroupEnd()) == (SUCCESS, SUCCESS)
    assert nccl.ncclGetLastError(None) == b""
    assert nccl.ncclGetErrorString(REMOTE_ERROR).endswith(b"there was a network error")
    if own.rank == 1:
        own.pipe.recv()
        return
    own.begin()
    stays(own.state, IN_PROGRESS)
    assert own.launch("AllReduce")[0] == own.state() == INVALID_ARGUMENT
    assert b"before the previous operation returned" in nccl.ncclGetLastError(None)
    own.abort()


def only_the_first_operation_with_a_peer_waits_on_the_host(own: Rank) -> None:
    own.connect()
    for early, late, connects in [
        ("AllReduce", "AllReduce", True),
        ("Broadcast", "Broadcast", False),
        ("Recv", "Send", True),
        ("Recv", "Send", False),
        ("Send", "Recv", True),
    ]:
        if own.rank == 0:
            own.start(early)
            (stays if connects else becomes)(own.state, IN_PROGRESS if connects else SUCCESS)
            stays(own.is_idle, connects)
        own.meet()
        if own.rank == 1:
            own.start(late)
        own.finish()


def a_split_occupies_its_parent_and_even_an_aborted_one_leaves_a_child(own: Rank) -> None:
    own.connect()
    child, orphan = c_void_p(), c_void_p()
    if own.rank == 0:
        own.split(child)
        stays(lambda: (own.state(), bool(child)), (IN_PROGRESS, False))
    own.meet()
    if own.rank == 1:
        own.split(child)
    own.finish()
    assert child
    if own.rank == 0:
        own.split(orphan)
        stays(own.state, IN_PROGRESS)
        own.abort()
        assert orphan and nccl.ncclCommAbort(orphan) == SUCCESS
    own.meet()


def lose_peer(own: Rank, *, is_connected: bool) -> None:
    """Rank 1 exits, and rank 0 then starts an operation."""
    own.connect()
    if is_connected:
        own.start("AllReduce")
        own.finish()
    if own.rank == 1:
        os._exit(0)
    # Returns at the end of the file.
    own.pipe.poll(TIMEOUT)
    own.start("AllReduce")


def a_dead_peer_is_never_connected(own: Rank) -> None:
    lose_peer(own, is_connected=False)
    stays(own.state, IN_PROGRESS)
    own.abort()


def a_dead_peer_on_nvlink_is_only_a_hang(own: Rank) -> None:
    lose_peer(own, is_connected=True)
    becomes(own.state, SUCCESS)
    stays(lambda: (own.state(), own.is_idle()), (SUCCESS, False))
    own.abort()


def a_dead_peer_on_sockets_is_also_a_remote_error(own: Rank) -> None:
    os.environ.update(NCCL_HOSTID=f"host{own.rank}", NCCL_DOUBLE_SOCKETS="1")
    lose_peer(own, is_connected=True)
    becomes(own.state, REMOTE_ERROR)
    stays(own.is_idle, False)
    assert b"Connection closed by remote peer" in nccl.ncclGetLastError(None)
    assert own.launch("AllReduce")[0] == REMOTE_ERROR
    own.abort()


def run_rank(case: Callable[[Rank], None], rank: int, pipes: tuple[Connection, ...]) -> None:
    pipes[1 - rank].close()
    case(Rank(rank, pipes[rank]))


def passes(case: Callable[[Rank], None]) -> bool:
    fork, pipes = multiprocessing.get_context("fork"), multiprocessing.Pipe()
    ranks = [fork.Process(target=run_rank, args=(case, rank, pipes)) for rank in (0, 1)]
    for process in ranks:
        process.start()
    for pipe in pipes:
        pipe.close()
    for process in ranks:
        process.join(2 * TIMEOUT)
        process.kill()
    return all(process.exitcode == 0 for process in ranks)


CASES = [
    initialization_waits_for_all_ranks_and_can_be_aborted,
    only_the_first_operation_with_a_peer_waits_on_the_host,
    a_split_occupies_its_parent_and_even_an_aborted_one_leaves_a_child,
    a_dead_peer_is_never_connected,
    a_dead_peer_on_nvlink_is_only_a_hang,
    a_dead_peer_on_sockets_is_also_a_remote_error,
]

# By default NCCL also takes the bridges that other tests add and remove, and then fails to bind.
os.environ["NCCL_SOCKET_IFNAME"] = "lo"
if failed := [case.__name__ for case in CASES if not passes(case)]:
    sys.exit(f"failed: {', '.join(failed)}")
