"""Finds or compiles the bindings: the library through which elastic-worker calls libtorch.

libtorch's C++ interface changes with each release, so the worker calls only C functions, and
each torch gets its own build of them. This file also runs as a program and in the wheel's build,
so it imports only the standard library.
"""

import fcntl
import hashlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

# The oldest and the newest tested release. A portable wheel has the bindings for both.
BUNDLED = ("2.11", "2.16")
LIBRARY = "libelastic_torch.so"
# The wheel's build writes the source, and a folder for each release that it compiles for.
SOURCE = Path(__file__).with_name("bindings") / "bindings.cpp"
COMPILE_SECONDS = 900


class Torch:
    """An installed torch, read without importing it, which would take seconds."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.build = (folder / "version.py").read_text()
        found = re.search(r"^__version__ = .((\d+\.\d+)[\w.]*)", self.build, re.MULTILINE)
        if not found:
            raise ValueError(f"{folder}/version.py has no version")
        self.version, self.release = found[1], found[2]

    def bindings(self) -> Path:
        """The library for this torch. If it is in the cache, it may not exist yet."""
        bundled = SOURCE.with_name(self.release) / LIBRARY
        # Patch releases keep the C++ interface. Nightlies and NVIDIA's builds need not.
        if bundled.exists() and re.fullmatch(r"[\d.]+(post\d+)?", self.version):
            return bundled
        # Machines that share a home folder may differ in CPU and glibc.
        machine = f"{platform.machine()} {os.confstr('CS_GNU_LIBC_VERSION')} {self.build}"
        key = hashlib.sha256(machine.encode() + SOURCE.read_bytes()).hexdigest()[:16]
        cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
        return Path(cache, "elastic/bindings", f"{self.version}-{key}", LIBRARY).absolute()


def numbers(release: str) -> list[int]:
    return [int(part) for part in release.split(".")]


def installed() -> Torch | None:
    spec = find_spec("torch")
    try:
        return Torch(Path(spec.origin).parent) if spec and spec.origin else None
    except (OSError, ValueError):
        return None


def chosen_compiler() -> list[str]:
    return shlex.split(os.environ.get("CXX", "")) or ["c++"]


def compile_command(
    compiler: Sequence[str], torch: Path, release: str, source: Path, output: Path
) -> list[str]:
    """Compiles one object file. Optimizing this glue would only make that slower."""
    standard = "-std=c++17" if release == "2.11" else "-std=c++20"
    flags = [standard, "-fPIC", "-w", "-fvisibility-inlines-hidden", f"-I{torch}/include"]
    return [*compiler, *flags, "-c", str(source), "-o", str(output)]


def link_command(compiler: Sequence[str], torch: Path, code: Path, output: Path) -> list[str]:
    # With `defs`, a function that this torch lacks is an error here, and not in each worker.
    flags = ["-shared", f"-Wl,-z,defs,-Bsymbolic-functions,-soname,{LIBRARY}", f"-L{torch}/lib"]
    return [*compiler, *flags, str(code), "-ltorch_cpu", "-lc10", "-lstdc++", "-o", str(output)]


class Unavailable(Exception):
    """Why there are no bindings, and what to do."""


def compile_into_cache(torch: Torch, library: Path) -> None:
    compiler = chosen_compiler()
    needs = f"the built-in engine must be compiled once for torch {torch.version}"
    instead = f"Or install torch {BUNDLED[0]} or {BUNDLED[1]}, for which a portable wheel has it"
    if not shutil.which(compiler[0]):
        raise Unavailable(
            f"{needs}, but the compiler `{compiler[0]}` is missing: install g++ 11 or newer "
            f"(`apt install g++`, `dnf install gcc-c++`), or name another in CXX. {instead}"
        )
    folder = library.parent
    folder.mkdir(parents=True, exist_ok=True)
    # The nodes of one machine start at once. The kernel releases the lock of one that is killed.
    with open(folder / "compile.log", "a") as log:
        try:
            fcntl.flock(log, fcntl.LOCK_EX)
        except OSError:
            pass  # Some shared file systems have no locks. Each node then compiles its own files.
        if library.exists():
            return
        print(f"elastic: {needs}; this takes about 20 seconds", file=sys.stderr)
        log.truncate(0)
        code, partial = (folder / f"{os.urandom(8).hex()}{suffix}" for suffix in (".o", ".so"))
        try:
            for command in (
                compile_command(compiler, torch.folder, torch.release, SOURCE, code),
                link_command(compiler, torch.folder, code, partial),
            ):
                subprocess.run(command, stdout=log, stderr=log, timeout=COMPILE_SECONDS, check=True)
            with open(partial, "rb") as file:
                os.fsync(file.fileno())
            partial.rename(library)
        except subprocess.SubprocessError as error:
            output = Path(log.name).read_text(errors="replace")
            first = re.search(r"(error|undefined reference).*", output)
            raise Unavailable(
                f"{needs}, but `{compiler[0]}` failed ({first[0] if first else error}): see "
                f"{log.name}. It needs g++ 11 or newer, and torch's headers. {instead}"
            ) from None
        finally:
            code.unlink(missing_ok=True)
            partial.unlink(missing_ok=True)


def prepare(torch: Torch, library: Path) -> int:
    """Prints a note for the user, if any, or else why the engine cannot run."""
    try:
        if not library.exists():
            compile_into_cache(torch, library)
    except Unavailable as error:
        print(error)
        return 1
    except OSError as error:
        print(
            f"cannot compile the built-in engine for torch {torch.version} in {library.parent}: "
            f"{error}. Set XDG_CACHE_HOME to a folder that you can write to"
        )
        return 1
    if numbers(torch.release) > numbers(BUNDLED[1]):
        print(f"torch {torch.version} is newer than {BUNDLED[1]}, the newest that has been tested")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(prepare(Torch(Path(sys.argv[1])), Path(sys.argv[2])))
    except KeyboardInterrupt:
        sys.exit(130)
