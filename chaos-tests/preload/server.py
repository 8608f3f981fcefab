"""The fork server behind the test double of `python`: see run.sh.

Servers form a tree. The root has imported nothing, and each child one more `Level`, with one set
of values of the variables that those imports read. A connection is passed down to the level that
its program needs. There a supervisor forks the interpreter, and waits for it.
"""

import array
import atexit
import builtins
import contextlib
import ctypes
import fcntl
import gc
import importlib
import io
import os
import pkgutil
import re
import resource
import runpy
import select
import signal
import socket
import struct
import sys
import tempfile
import threading
import weakref
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType
from typing import NamedTuple, NoReturn


class Level(NamedTuple):
    name: str
    # Matches the start of the variables that are read during the imports.
    variables: str
    imports: str


TORCH = Level(
    "torch",
    "G?OMP_|MKL_|OPENBLAS_|ATEN_|ONEDNN_|DNNL_|NPY_|PYTORCH_(?!.*ALLOC_CONF)"
    "|TORCH(?!ELASTIC_|_NCCL_|INDUCTOR_CACHE_DIR)",
    """numpy.random torch torch._dynamo torch.distributed.checkpoint.format_utils
    torch.distributed.checkpoint.state_dict torch.distributed.fsdp torch.distributed.tensor
    safetensors.torch""",
)
TRANSFORMERS = Level(
    "transformers",
    "HF_|HUGGING|TRANSFORMERS_|DATASETS_|TQDM_|XDG_CACHE_HOME|HOME$",
    """transformers:Trainer transformers:AutoTokenizer transformers:LlamaForCausalLM peft
    transformers:GPT2LMHeadModel bitsandbytes datasets""",
)
MOTO = Level("moto", "MOTO_", "moto.server moto.s3.urls")
# A program gets the levels of the first row that has one of its packages.
LEVELS = [
    ({"transformers", "accelerate", "peft", "trl", "diffusers", "datasets"}, [TORCH, TRANSFORMERS]),
    ({"torch", "elastic"}, [TORCH]),
    ({"moto"}, [MOTO]),
]
DEFAULTS = {
    "PYTHONHASHSEED": "0",
    "OMP_NUM_THREADS": "1",
    "OMP_WAIT_POLICY": "PASSIVE",
    "MKL_NUM_THREADS": "1",
    "MKL_CBWR": "AUTO",
}
# The variables that are read when a process starts, and that a fork cannot apply.
AT_START = "LD_|MALLOC_|GLIBC_|LC_ALL|TZ$|PYTHON(?!PATH|UNBUFFERED|DONTWRITEBYTECODE|_EXEC)"
# Programs that load a script which is not among their arguments.
LOADERS = r"_elastic\.(worker|describe)|from multiprocessing\.spawn |torch\.|accelerate\."
# Per server. Each holds about 400 MB.
MAX_CHILDREN = 5
MAX_FDS = 253
PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36
LIBC = ctypes.CDLL(None)


class Request:
    """What a client was started with."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.pid = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)
        self.status = status_of(self.pid)
        self.cwd = Path(os.readlink(f"/proc/{self.pid}/cwd"))
        self.env = dict(word.partition("=")[::2] for word in words_of(self.pid, "environ"))
        self.flags, words = set(), words_of(self.pid, "cmdline")[1:]
        while words[0] in ("-u", "-B"):
            self.flags.add(words.pop(0))
        self.mode = words.pop(0) if words[0].startswith("-") else ""
        self.program, *self.arguments = words

    def can_fork(self) -> bool:
        env = dict(self.env)
        # That of run.sh names libtorch, which comes from the same wheel.
        if env.get("LD_LIBRARY_PATH", "") in ("", sys.argv[2]):
            env.pop("LD_LIBRARY_PATH", None)
        return (
            self.mode in ("", "-c", "-m")
            and matching(AT_START, env) == matching(AT_START, dict(os.environ))
            and confinement_of(self.pid) == confinement_of(os.getpid())
        )

    def levels(self) -> list[Level]:
        """The levels that it needs. A wrong guess only costs time."""
        words, names = [self.program], set()
        if self.mode and re.match(LOADERS, self.program):
            words += self.arguments + words_of(int(self.status["PPid"]), "cmdline")
            names.add("torch")
            if any("elastic:finetune" in word for word in words):
                names.add("transformers")
        elif self.mode == "-c":
            names = imports_of(self.program)
        elif self.program == "pytest":
            words = self.arguments
        files = [self.cwd / name for word in words for name in re.split('["=:]', word)]
        for file in files:
            if file.suffix == ".toml" and os.path.isfile(file):
                files += map(self.cwd.joinpath, re.findall(r'"(.*\.py)"', file.read_text()))
            elif file.suffix == ".py" and os.path.isfile(file):
                found = imports_of(file.read_text()) - names
                names |= found
                files += [file.with_name(f"{name}.py") for name in found]
        return next((levels for packages, levels in LEVELS if packages & names), [])

    def path(self) -> list[str]:
        """The start of `sys.path`."""
        if self.mode:
            first = "" if self.mode == "-c" else str(self.cwd)
        else:
            first = str((self.cwd / self.program).resolve().parent)
        added = self.env["PYTHONPATH"].split(":") if self.env.get("PYTHONPATH") else []
        return [first, *(os.path.normpath(self.cwd / folder) for folder in added)]

    def shadows_a_module(self) -> bool:
        modules = pkgutil.iter_modules([folder or str(self.cwd) for folder in self.path()])
        return any(it.name in sys.modules or it.name == "sitecustomize" for it in modules)


def words_of(pid: int, file: str) -> list[str]:
    return os.fsdecode(Path(f"/proc/{pid}/{file}").read_bytes()).split("\0")[:-1]


def status_of(pid: int) -> dict[str, str]:
    return dict(re.findall(r"(\w+):\t(.*)", Path(f"/proc/{pid}/status").read_text()))


def confinement_of(pid: int) -> list[str | None]:
    links = ["root", *(f"ns/{name}" for name in ("mnt", "net", "pid", "user", "ipc", "uts"))]
    return [
        *map(status_of(pid).get, ("Uid", "Gid", "CapEff", "Seccomp_filters", "Cpus_allowed")),
        *(os.readlink(f"/proc/{pid}/{link}") for link in links),
    ]


def imports_of(source: str) -> set[str]:
    lists = re.findall(r"(?:^|;) *(?:import|from) ((?:[\w.]+, )*\w+)", source, re.MULTILINE)
    found = {name.partition(".")[0] for names in lists for name in names.split(", ")}
    return found | {"accelerate"} if "elastic.Accelerator(" in source else found


def matching(pattern: str, env: dict[str, str]) -> frozenset[tuple[str, str]]:
    return frozenset(item for item in (DEFAULTS | env).items() if re.match(pattern, item[0]))


def variables_of(level: Level, env: dict[str, str]) -> frozenset[tuple[str, str]]:
    """The values that a server of this level must have been started with."""
    if "HF_HOME" in env:
        # It only chooses the default of HF_HOME, and many tests have their own.
        env = {name: value for name, value in env.items() if name != "XDG_CACHE_HOME"}
    return matching(level.variables, env)


def record_cost(request: Request, name: str | None) -> None:
    """In the format of scripts/measure.c."""
    if name and (file := request.env.get("ELASTIC_TEST_COSTS")):
        with contextlib.suppress(OSError), open(request.cwd / file, "a") as costs:
            costs.write(f"{name}\t{sum(os.times()[:4]):.2f}\t0\n")


def fork(close: Iterable[socket.socket] = ()) -> int:
    """The child dies with this process. Its session has its own share of the CPUs."""
    if (pid := os.fork()) == 0:
        LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        os.setsid()
        for inherited in close:
            inherited.close()
    return pid


def serve(source: socket.socket, depth: int = 0) -> Request:
    """Returns in each request's supervisor. To decline a request, it closes the connection."""
    children: dict[object, socket.socket] = {}
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        if depth == 0:
            connection = source.accept()[0]
        elif fds := socket.recv_fds(source, 1, 1)[1]:
            connection = socket.socket(fileno=fds[0])
        else:
            os._exit(0)
        try:
            request = Request(connection)
            levels = request.levels() if depth or request.can_fork() else []
        except (OSError, IndexError, ValueError):
            levels = []
        if 0 < len(levels) == depth and fork([source, *children.values()]) == 0:
            return request
        if len(levels) > depth:
            key = levels[depth].name, variables_of(levels[depth], request.env)
            if key not in children and len(children) < MAX_CHILDREN:
                children[key], theirs = socket.socketpair()
                if fork([source, connection, *children.values()]) == 0:
                    preload(levels[depth], request)
                    return serve(theirs, depth + 1)
                theirs.close()
            with contextlib.suppress(KeyError, OSError):
                socket.send_fds(children[key], [b"."], [connection.fileno()])
        connection.close()


def preload(level: Level, request: Request) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for name, _ in matching(level.variables, dict(os.environ)):
        os.environ.pop(name, None)
    os.environ.update(variables_of(level, request.env))
    gc.disable()
    for name in level.imports.split():
        pkgutil.resolve_name(name if ":" in name else f"{name}:")
    if level is TRANSFORMERS:
        # Its first call compiles hundreds of patterns.
        sys.modules["transformers.conversion_mapping"].get_checkpoint_conversion_mapping("llama")
    # Otherwise each fork would unregister torch's Python operators at its exit.
    for finalizer in weakref.finalize._registry:  # type: ignore[attr-defined]
        finalizer.atexit = False
    # Otherwise a fork's first full collection would copy every page.
    gc.freeze()
    gc.enable()
    record_cost(request, f"preload::import_{level.name}")


def supervise(request: Request) -> None:
    """Returns in the interpreter."""
    if request.shadows_a_module():
        os._exit(0)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    LIBC.prctl(PR_SET_CHILD_SUBREAPER, 1)
    if (interpreter := fork()) == 0:
        return
    while (exited := os.wait())[0] != interpreter:
        pass
    kill_descendants()
    record_cost(request, request.env.get("ELASTIC_TEST_NAME"))
    with contextlib.suppress(OSError):
        request.connection.send(struct.pack("ii", 0, exited[1]))
    os._exit(0)


def kill_descendants() -> None:
    with contextlib.suppress(ChildProcessError):
        while True:
            if os.waitpid(-1, os.WNOHANG)[0]:
                continue
            for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
                with contextlib.suppress(ChildProcessError):
                    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                    os.kill(pid, signal.SIGKILL)
            os.wait()


def check_alive(client: socket.socket) -> None:
    if select.select([client], [], [], 0)[0]:
        raise ConnectionResetError


def adopt_process(request: Request) -> None:
    """Takes over what a child of the client would inherit."""
    ignored, blocked = (int(request.status[name], 16) << 1 for name in ("SigIgn", "SigBlk"))
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        if ignored >> number & 1 or number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_IGN)
        elif number == signal.SIGINT:
            signal.signal(number, signal.default_int_handler)
        else:
            signal.signal(number, signal.SIG_DFL)

    with request.connection as client:
        message, received, _, _ = socket.recv_fds(client, 4 * MAX_FDS, MAX_FDS)
        client.send(struct.pack("ii", os.getpid(), 0))
        while not signal.sigtimedwait([signal.SIGCONT], 0.1):
            check_alive(client)
        # The client sends nothing more, so the next event is its death. The kernel then kills this
        # process at once. The supervisor's descriptor keeps the setting alive.
        fcntl.fcntl(client, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(client, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(client, fcntl.F_SETFL, os.O_ASYNC)
        check_alive(client)

    numbers = array.array("i", message)
    moved = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(numbers) + 1) for fd in received]
    for fd in received:
        os.close(fd)
    for fd, target in zip(moved, numbers, strict=True):
        os.dup2(fd, target)
        os.close(fd)
    for limit in range(resource.RLIMIT_RTTIME + 1):
        resource.setrlimit(limit, resource.prlimit(request.pid, limit))
    os.chdir(request.cwd)
    os.umask(int(request.status["Umask"], 8))
    os.environ.clear()
    os.environ.update(request.env)
    signal.pthread_sigmask(signal.SIG_SETMASK, [n for n in range(32) if blocked >> n & 1])


def adopt_interpreter(request: Request) -> None:
    """Sets what Python and the imported modules derive from the process."""
    sys.argv = [request.mode or request.program, *request.arguments]
    sys.path[:0] = request.path()
    importlib.invalidate_caches()
    sys.dont_write_bytecode = "-B" in request.flags or bool(os.getenv("PYTHONDONTWRITEBYTECODE"))
    unbuffered = "-u" in request.flags or bool(os.getenv("PYTHONUNBUFFERED"))
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        file = open(fd, "wb" if fd else "rb", 0 if fd and unbuffered else -1, closefd=False)
        old, by_line = getattr(sys, name), fd == 2 or file.isatty()
        stream = io.TextIOWrapper(file, old.encoding, old.errors, "\n", by_line, unbuffered)
        vars(sys).update({name: stream, f"__{name}__": stream})
    # Scripts identify their agent by it.
    parents, getppid = {os.getpid(): int(request.status["PPid"])}, os.getppid
    os.getppid = lambda: parents.get(os.getpid()) or getppid()
    vars(threading.main_thread())["_native_id"] = threading.get_native_id()
    tempfile.tempdir = None
    if "torch" not in sys.modules:
        return
    vars(sys.modules["multiprocessing.process"])["ORIGINAL_DIR"] = os.getcwd()
    # `random` reseeds itself in a fork.
    sys.modules["numpy.random"].seed()
    sys.modules["torch"].default_generator.seed()
    # MKL may not have read its variable yet.
    if not {"OMP_NUM_THREADS", "MKL_NUM_THREADS"} & request.env.keys():
        sys.modules["torch"].set_num_threads(1)


def run(request: Request) -> NoReturn:
    main = sys.modules["__main__"] = sys.modules["__mp_main__"] = ModuleType("__main__")
    names, code = vars(main), 0
    names["__builtins__"] = builtins
    try:
        if request.mode == "-m":
            runpy._run_module_as_main(request.program)  # type: ignore[attr-defined]
        elif request.mode == "-c":
            exec(request.program, names)
        else:
            file = main.__file__ = os.path.abspath(request.program)
            exec(compile(Path(file).read_bytes(), file, "exec"), names)
    except SystemExit as exit:
        if isinstance(exit.code, int | None):
            code = (exit.code or 0) % 256
        else:
            print(exit.code, file=sys.stderr)
            code = 1
    except BaseException as error:
        frames = error.__traceback__ and error.__traceback__.tb_next
        sys.excepthook(type(error), error.with_traceback(frames), frames)
        code = -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1

    # Finalizing torch's modules too would take most of a second.
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    while names:
        names.popitem()
    gc.collect()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    LIBC.fflush(None)
    if code < 0:
        signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)


def main() -> None:
    LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    folder = sys.argv[1]
    sys.executable = f"{folder}/python"
    del sys.path[0]
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(f"{folder}/socket")
    listener.listen()
    print()
    os.dup2(2, 1)

    request = serve(listener)
    supervise(request)
    try:
        adopt_process(request)
    except ConnectionError:
        os._exit(1)
    adopt_interpreter(request)
    run(request)


if __name__ == "__main__":
    main()
