"""Stops a script that trains without calling elastic, and so would have no fault tolerance."""

import re
import sys
from contextlib import suppress
from pathlib import Path

from _elastic import launch
from _elastic.imports import when_imported

CALLS_ELASTIC = re.compile(
    rb"\belastic\s*\.\s*(fit|steps|hf|Accelerator)\b|\bfrom\s+elastic\s+import\b"
    rb"|\bimport\s[^\n#]*\belastic\s+as\b"
)
ENTRY_POINTS = """\
  transformers' Trainer: build it with elastic.hf(Trainer)(...)
  Accelerate:            use elastic.Accelerator(...) and `for epoch in accelerator.epochs(n)`
  your own loop:         use `for step in elastic.steps(...)`, or elastic.fit(...)
  unchanged:             start it with `elastic torchrun`, which restarts it after a failure"""


def stop_at_first_update(run: launch.Launch) -> None:
    has_checked = False

    def check(*_: object) -> None:
        nonlocal has_checked
        # A script may take some steps of its own first, as a search for a learning rate does.
        if not has_checked and not mentions_elastic(run):
            script = run["job.script"]
            print(f"elastic: {script} trains without elastic:\n{ENTRY_POINTS}", file=run.stderr)
            launch.end_description(1)
        has_checked = True

    when_imported("torch.optim.optimizer", lambda of: of.register_optimizer_step_pre_hook(check))


def mentions_elastic(run: launch.Launch) -> bool:
    """Whether the script, one of its own modules or a library that it uses may call elastic."""
    sources = [run.source]
    # A function of the script may import these later.
    names = re.findall(rb"^\s+(?:from|import)\s+([\w.]+)", run.source, re.MULTILINE)
    later = (Path(run.path).parent.joinpath(*name.decode().split(".")) for name in names)
    ends = (".py", "/__init__.py")
    for path in (*run.local_files(), *(f"{stem}{end}" for stem in later for end in ends)):
        with suppress(OSError):
            sources.append(Path(path).read_bytes())
    return any(map(CALLS_ELASTIC.search, sources)) or is_imported_by_module()


def is_imported_by_module() -> bool:
    if (package := sys.modules.get("elastic")) is None:
        return False
    own = {id(package), *(id(getattr(package, name)) for name in ("fit", "steps", "hf"))}
    return any(own.intersection(map(id, names.values())) for names in launch.imported_namespaces())
