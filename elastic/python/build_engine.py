"""Builds the wheel's elastic-worker, which runs on any torch that has its bindings.

Cargo's elastic-worker contains C++ that fits torch 2.11 alone: torch-sys's and the engine's. Here
the functions that it uses become one source file, `_elastic/libtorch.py` compiles that into a
library, and the worker is linked again, to the library instead of libtorch.
"""

import json
import re
import runpy
import subprocess
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LIBTORCH = runpy.run_path(str(ROOT / "elastic/python/package/_elastic/libtorch.py"))
LIBRARY = LIBTORCH["LIBRARY"]

# A run path cannot name torch, which may be in another site-packages or behind a symlink.
WRAPPER = """#!/bin/sh
if [ -n "$ELASTIC_NO_ENGINE" ]; then
    echo "elastic: $ELASTIC_NO_ENGINE" >&2
    exit 2
fi
lib=${ELASTIC_LIBTORCH_LIB:?start it through the elastic command}
# The cache may have been emptied since the job began.
[ -e "$ELASTIC_BINDINGS" ] || /bin/sh -c "$ELASTIC_PREPARE_ENGINE" >&2 || exit 2
export LD_LIBRARY_PATH="${ELASTIC_BINDINGS%/*}:$lib${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
exec "$0.bin" "$@"
"""

# It replaces torch-sys's header, whose <torch/torch.h> declares every operator and compiles slowly.
PREAMBLE = """// Generated. All that follows the macro PROTECT is from the crate torch-sys
// (https://github.com/LaurentMazare/tch-rs), under the MIT or Apache-2.0 license.
#define AT_PER_OPERATOR_HEADERS
#include <ATen/Context.h>
#include <ATen/Parallel.h>
#include <ATen/TensorOperators.h>
#include <torch/csrc/api/include/torch/cuda.h>
#include <torch/csrc/autograd/generated/variable_factories.h>
#include <torch/csrc/autograd/grad_mode.h>
{operators}
{ours}
namespace torch {{ using namespace at; }}
using namespace std;
typedef at::Tensor *tensor;
typedef at::Scalar *scalar;
thread_local char *torch_last_err = nullptr;
#define PROTECT(x) try {{ x }} catch (const exception &e) {{ torch_last_err = strdup(e.what()); }}
"""

# A function at the top level of a file, up to the end of its line or its closing brace.
FUNCTION = re.compile(
    r"^(?:template <.*>\n)?[\w:<>]+ \*?(\w+)\([^(){};]*\) \{(?:.*\}$|(?s:.*?)^\})", re.MULTILINE
)
C_FUNCTION = re.compile(r"\b(at[a-z]?_\w+|elastic_\w+|get_and_reset_last_err)\(")


def output_of(*command: str | Path) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True)


def torch_sys_source() -> str:
    host = output_of("rustc", "--print=host-tuple").strip()
    metadata = ["cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={host}"]
    packages = json.loads(output_of(*metadata))["packages"]
    [crate] = (Path(it["manifest_path"]).parent for it in packages if it["name"] == "torch-sys")
    return "".join((crate / f"libtch/torch_api{it}.cpp").read_text() for it in ("", "_generated"))


def bindings_source(ours: str, theirs: str, worker: Path, torch: Path) -> str:
    """`ours`, and the part of `theirs` that the linker has left in `worker`."""
    symbols = set(output_of("nm", "--defined-only", worker).split())
    functions = {found[1]: found[0] for found in FUNCTION.finditer(theirs)}
    called = "\n".join(code for name, code in functions.items() if name in symbols)
    mentioned = set(re.findall(r"\w+", called)) - symbols
    helpers = "\n".join(code for name, code in functions.items() if name in mentioned)
    operators = sorted(set(re.findall(r"torch::(\w+?)(?:_out|_)?\(", called)))
    headers = [f"ATen/ops/{name}.h" for name in operators]
    includes = [f"#include <{name}>" for name in headers if (torch / "include" / name).exists()]
    preamble = PREAMBLE.format(operators="\n".join(includes), ours=ours)
    return f'{preamble}{helpers}\nextern "C" {{\n{called}\n}}\n'


def release_of(torch: Path) -> str:
    """From the headers, because a libtorch of one's own may have no Python files."""
    header = (torch / "include/torch/headeronly/version.h").read_text()
    return ".".join(re.findall(r"#define TORCH_VERSION_M\w+OR (\d+)", header))


class Engine:
    """The engine's files in `package`. Cargo built `programs` with the first of `torches`."""

    def __init__(self, programs: Path, torches: Sequence[Path], package: Path, scratch: Path):
        self.programs, self.package, self.scratch = programs, package, scratch
        self.first, self.torches = torches[0], {release_of(torch): torch for torch in torches}
        self.ours = "\n".join(it.read_text() for it in sorted(ROOT.glob("engine/src/ffi/*.cpp")))
        self.theirs = torch_sys_source()

    def compile(self) -> None:
        source, worker = self.package / "bindings/bindings.cpp", self.programs / "elastic-worker"
        source.parent.mkdir()
        source.write_text(bindings_source(self.ours, self.theirs, worker, self.first))
        compiler = LIBTORCH["chosen_compiler"]()
        for release, torch in self.torches.items():
            code = self.scratch / f"{release}.o"
            output_of(*LIBTORCH["compile_command"](compiler, torch, release, source, code))

    def link(self, cc: str) -> None:
        for release, torch in self.torches.items():
            library = self.package / "bindings" / release / LIBRARY
            library.parent.mkdir(exist_ok=True)
            output_of(
                *LIBTORCH["link_command"]([cc], torch, self.scratch / f"{release}.o", library)
            )
        self.write_stubs(cc)
        programs, worker = self.programs, self.package / "bin/elastic-worker"
        command = ["rustc", "--edition=2024", "--crate-name=elastic_worker", "-O", f"-Clinker={cc}"]
        command += [f"--extern=worker={programs}/libworker.rlib", f"-Ldependency={programs}/deps"]
        # rustc names this library before the crates, so the linker takes none of their C++.
        command += [f"-Lnative={self.scratch}", "-lelastic_torch"]
        # The stacks of hangs and crashes need the symbols.
        command += ["-Cstrip=debuginfo", "elastic/worker/src/main.rs"]
        output_of(*command, "-o", f"{worker}.bin")
        worker.write_text(WRAPPER)
        worker.chmod(0o755)

    def write_stubs(self, cc: str) -> None:
        """What the worker is linked to: every C function, because dead code also names some."""
        names = set(C_FUNCTION.findall(self.ours + self.theirs))
        source, stub = self.scratch / "stub.c", self.scratch / LIBRARY
        source.write_text("".join(f"void {name}(void) {{}}\n" for name in sorted(names)))
        output_of(cc, "-shared", "-fPIC", f"-Wl,-soname,{LIBRARY}", source, "-o", stub)
        # torch-sys asks for torch's libraries. With empty ones, any call to them fails the link.
        for library in self.first.glob("lib/*.so"):
            (self.scratch / library.name).write_text("/* An empty linker script. */")
