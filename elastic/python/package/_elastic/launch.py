"""Runs the user's script for `elastic run`: first to describe the job, then in each worker."""

import atexit
import contextlib
import gc
import io
import json
import multiprocessing
import os
import shlex
import shutil
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType, FunctionType, ModuleType
from typing import Any, NoReturn, TextIO
from urllib.parse import unquote

from _elastic import console, files, native, results

DEFINITIONS = (type, FunctionType, ModuleType)
# The most characters of an exception's message that its summary keeps.
MAX_MESSAGE = 500
CONFIGURATIONS = (".yaml", ".yml", ".json", ".toml", ".py", ".gin")
FINETUNE = os.path.join(os.path.dirname(__file__), "scripts", "finetune.py")
# The garbage collector's first threshold until training begins. With the default, it takes a tenth
# of the time of importing torch and transformers, whose objects all stay alive.
SETUP_THRESHOLD, DEFAULT_THRESHOLD = 10_007, gc.get_threshold()[0]


@dataclass
class Stored:
    """What is stored about the job to resume or join. `_training/identity.py` defines facts."""

    fingerprint: str
    # `job.script_facts`. The jobs of 0.2.0 have their facts at the end of the fingerprint.
    recorded: str | None = None
    has_trained: bool = True
    steps: int | None = None
    # The step at which an early stop ended the job, and the last stop that the job resumed from.
    stopped_at: int | None = None
    resumed_at: int = 0
    # Whether `--fresh` makes a new job of one of this job's checkpoints.
    is_rollback: bool = False
    # `job.script_args`, which was stored up to 0.6.0.
    arguments: str | None = None

    @staticmethod
    def format(facts: dict[str, str]) -> str:
        pairs = (f"{name}={value}" for name, value in facts.items())
        return "".join("; " + pair.replace("%", "%25").replace(";", "%3B") for pair in pairs)

    @property
    def facts(self) -> dict[str, str]:
        pairs = (self.recorded or self.fingerprint).split("; ")[1:]
        return dict(unquote(pair).partition("=")[::2] for pair in pairs)

    @property
    def is_legacy(self) -> bool:
        """Whether the job was created by a release that stored no facts."""
        return self.has_trained and not self.facts


@dataclass
class Launch:
    """How `elastic run` started this process."""

    config: dict[str, dict[str, Any]]
    # Keys that override the arguments of `fit`.
    overrides: list[str]
    stdout: TextIO
    stderr: TextIO
    # None while the script is only asked to describe its job.
    worker: native.Worker | None = None
    # The paths that the script has written or removed before training, with the first audit event.
    overwrites: dict[Path, str] = field(default_factory=dict)
    # The script's path, which is absolute because the script may change the working directory.
    path: str = ""
    source: bytes = b""
    home: str = field(default_factory=os.getcwd)
    stored: Stored | None = None
    # The configuration files that the arguments name, and whether the script has read each.
    configurations: dict[str, bool] = field(default_factory=dict)
    # The model files that the script has opened. Only the run that describes the job knows them.
    loaded: set[str] = field(default_factory=set)
    # The `Script` that Rust trains. It is set once training has begun.
    replica: Any = None
    # The exception that ended the script.
    error: BaseException | None = None
    has_called_exit: bool = False
    # The log's descriptor while the code after `fit` prints to the terminal, and that code's error.
    log: int = 2
    failure: str | None = None
    # Whether the command only prints something about the job. `Pretrained` then loads no weights.
    is_dry_run: bool = False
    # Whether the script is described for another command than a real start.
    is_trial: bool = False
    has_weights: bool = True
    # The version that `read_examples` has chosen, if the script left that to it.
    reader: int | None = None
    # The untrained rows that the script has chosen to train beside its adapters.
    token_rows: str = ""
    # Whether `Pretrained.tile_loss` has taken effect.
    tiles_loss: bool = False
    splices_rows: bool = False
    # Describes the job again in a new interpreter, which gets the given facts as `first_facts`.
    repeat: Callable[[dict[str, str]], NoReturn] | None = None
    first_facts: dict[str, str] | None = None

    @property
    def is_finetune(self) -> bool:
        """Whether the script is the package's own, which `elastic finetune` runs."""
        return bool(self["job.script"] == "elastic:finetune")

    def __getitem__(self, key: str) -> Any:
        section, name = key.split(".")
        return self.config[section][name]

    def checkpoint_folder(self) -> Path | None:
        """The local checkpoint folder, or `None` if checkpoints go to a bucket."""
        folder = self["checkpoint.folder"]
        return None if "://" in folder else Path(self.home, self["job.dump_folder"], folder)

    def local_files(self) -> list[str]:
        """The paths of the imported modules that are in or below the script's folder."""
        root = os.path.join(os.path.dirname(os.path.realpath(self.path)), "")
        paths = (names.get("__file__") for names in imported_namespaces())
        installed = (sys.prefix + os.sep, sys.base_prefix + os.sep)
        return sorted(
            path
            for path in paths
            if isinstance(path, str) and path.startswith(root) and path.endswith(".py")
            if "-packages/" not in path
            and (root.startswith(installed) or not path.startswith(installed))
        )

    def watch_configurations(self, arguments: list[str]) -> None:
        """Records which of the named configuration files the script reads. Some may be outputs."""
        named = (os.path.abspath(word.rpartition("=")[2]) for word in arguments)
        self.configurations = {path: False for path in named if path.endswith(CONFIGURATIONS)}

        def record(event: str, details: tuple[Any, ...]) -> None:
            if event == "open" and isinstance(details[0], str | os.PathLike):
                path = os.path.abspath(details[0])
                if path in self.configurations and not details[2] & (os.O_WRONLY | os.O_RDWR):
                    self.configurations[path] = True

        if self.configurations:
            sys.addaudithook(record)

    def line_of(self, frame: FrameType) -> int:
        """The line of the script that leads to this frame."""
        stack = traceback.walk_stack(frame)
        lines = (line for at, line in stack if at.f_code.co_filename == self.path)
        return next(lines, 1)


current: Launch | None = None
# Each says what to do about an exception that elastic may have caused.
advisers: list[Callable[[BaseException], str | None]] = []


def run_script(launch: Launch) -> str | None:
    """Runs the script as `python SCRIPT` would. Prints a failure, and returns its summary."""
    global current
    current = launch
    script = FINETUNE if launch.is_finetune else launch["job.script"]
    sys.argv = [script, *shlex.split(launch["job.script_args"])]
    launch.watch_configurations(sys.argv[1:])
    console.secrets = native.hide_secrets(sys.argv[1:])
    if not getattr(sys.flags, "safe_path", False):
        sys.path[0] = os.path.dirname(os.path.realpath(script))
    launch.path = os.path.abspath(script)
    launch.source = Path(script).read_bytes()
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__file__ = launch.path
    results.protect_models(launch)
    gc.set_threshold(SETUP_THRESHOLD)
    try:
        exec(compile(launch.source, launch.path, "exec", dont_inherit=True), vars(main))
        if launch.is_finetune and launch.checkpoint_folder() is None:
            # The job is not finished yet, so another rank repeats this if the node is lost.
            results.transfer(launch, main.args.out_dir, launch["checkpoint.folder"], "final")
            shutil.rmtree(main.args.out_dir)
    except SystemExit as exit:
        if exit.code in (0, None):
            launch.has_called_exit = True
            return None
        launch.error = exit
        if not isinstance(exit.code, int):
            print(exit.code, file=sys.stderr)
        return console.mask(f"it called sys.exit({exit.code!r})")
    except BaseException as error:
        if launch.is_finetune and not launch.worker and isinstance(error, Exception):
            refuse(launch, error)
        frames = error.__traceback__
        while frames and frames.tb_frame.f_code.co_filename != launch.path:
            frames = frames.tb_next
        launch.error = error.with_traceback(frames)
        traceback.print_exception(error)
        if advice := advice_for(error):
            print(advice, file=sys.stderr)
        return summarize(error)
    return None


def advice_for(error: BaseException) -> str | None:
    return ". ".join(filter(None, (advise(error) for advise in advisers))) or None


def summarize(error: BaseException) -> str:
    """Describes the exception in one line, and records its stack for `elastic events`."""
    message = console.mask(str(error)).strip().partition("\n")[0]
    if len(message) > MAX_MESSAGE:
        message = message[:MAX_MESSAGE].rsplit(". ", 1)[0]
    if advice := advice_for(error):
        message = f"{message.rstrip('.')}. {advice}"
    summary = f"{type(error).__name__}: {message}".encode(errors="replace").decode()
    if current and current.worker:
        frames = "".join(
            f'  File "{frame.f_code.co_filename}", line {line} in {frame.f_code.co_name}\n'
            for frame, line in reversed(list(traceback.walk_tb(error.__traceback__)))
        )
        current.worker.record_exception(summary, frames.encode(errors="replace").decode())
    return summary


def answer(launch: Launch, description: object) -> NoReturn:
    print(json.dumps(description), file=launch.stdout, flush=True)
    end_description(0)


def refuse(launch: Launch, error: Exception) -> NoReturn:
    """Answers with a message instead of a traceback, since the user did not write the script."""
    message = str(error) if isinstance(error, ValueError) else f"{type(error).__name__}: {error}"
    if isinstance(error, ModuleNotFoundError):
        message += f": run `{shlex.quote(sys.executable)} -m pip install transformers peft`"
    # `elastic run` reads "?" as a failed download, and "!" as bad input.
    mark = "?" if isinstance(error, ConnectionError) else "!"
    print(f"{mark}{message} {advice_for(error) or ''}", file=launch.stdout, flush=True)
    end_description(1)


def end_description(code: int) -> NoReturn:
    """Ends the run that describes the job. `finally` or `atexit` would save an untrained model."""
    clean_up()
    os._exit(code)


def clean_up() -> None:
    for child in multiprocessing.active_children():
        child.kill()
    # Removes temporary directories.
    weakref.finalize._exitfunc()  # type: ignore[attr-defined]


def serve(launch: Launch, replica: object) -> None:
    """Lets Rust train. Returns for each loop body, and in one worker for the rest of the script."""
    assert launch.worker
    launch.replica = replica
    # A step's garbage may hold activations. A script's own threshold stays, and is a round number.
    if gc.get_threshold()[0] == SETUP_THRESHOLD:
        gc.set_threshold(DEFAULT_THRESHOLD)
    launch.worker.serve(replica)


def print_to_terminal(launch: Launch) -> None:
    launch.log = os.dup(2)
    os.dup2(launch.stdout.fileno(), 1)
    os.dup2(console.user_stderr.fileno(), 2)
    # The agent writes to the same terminal, and must not land between the arguments of a print.
    for stream in _open_streams():
        stream.reconfigure(write_through=False, line_buffering=True)


def _open_streams() -> list[io.TextIOWrapper]:
    return [stream for stream in (sys.__stdout__, sys.__stderr__) if stream and not stream.closed]


def conclude(launch: Launch, failure: str | None) -> None:
    """Does what the interpreter would at its exit, but stays a worker until the job ends."""
    assert launch.worker
    if launch.replica.on_exit(launch.error, launch.has_called_exit):
        # This rank serves its shards until the other ranks have ended the loop body.
        launch.worker.serve(launch.replica)
        print_to_terminal(launch)
    launch.error = None
    try:
        threading._shutdown()  # type: ignore[attr-defined]
        atexit._run_exitfuncs()
        # Runs destructors. The script's classes must still work if the mesh changes once more.
        names = vars(sys.modules["__main__"])
        for name in list(names):
            if not name.startswith("__") and not isinstance(names[name], DEFINITIONS):
                del names[name]
        gc.collect()
        files.complete()
        if not failure:
            results.upload_outputs(launch)
    except Exception as error:
        traceback.print_exc()
        failure = failure or summarize(error)
    for stream in _open_streams():
        with contextlib.suppress(OSError):
            stream.reconfigure(write_through=True)
    console.report_dropped()
    os.dup2(launch.log, 1)
    os.dup2(launch.log, 2)
    launch.failure = failure  # Rust asks for it in `serve`.
    launch.worker.serve(launch.replica)


def imported_namespaces() -> Iterator[dict[str, Any]]:
    """The globals of each module but the script's and elastic's, without loading a lazy module."""
    for name, module in list(sys.modules.items()):
        is_other = name.partition(".")[0] not in ("__main__", "elastic", "_elastic")
        if is_other and isinstance(module, ModuleType):
            yield object.__getattribute__(module, "__dict__")
