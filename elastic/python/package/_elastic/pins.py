"""pins.py REQUEST: prints the versions that a fleet's nodes install, and warnings, as JSON.

A package gets the first of these versions that fits requirements.txt and the other packages: that
of the fleet's earlier files, this machine's, a tested one. Nothing here asks an index, so only the
dependencies of this machine's versions are known.
"""

import json
import sys
from collections import defaultdict
from dataclasses import dataclass
from functools import cache
from importlib import metadata
from itertools import chain

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import Version

from .needs import installed_by
from .requirements import NODE_PYTHON, Requirements, applies

# The oldest and the newest. The wheel's engine needs no compiler for them.
TESTED_TORCH = ("2.11.0", "2.16.0")
# These decide a job's bits, as does any package that depends on torch.
TESTED = {
    "accelerate": "1.16.0",
    "bitsandbytes": "0.50.2",
    "datasets": "5.2.0",
    "jinja2": "3.1.6",
    "numpy": "2.4.6",
    "peft": "0.22.0",
    "tilelang": "0.1.17",
    "tokenizers": "0.23.3",
    "torchao": "0.18.0",
    "transformers": "5.27.1",
    "trl": "1.20.0",
}
ALSO_DECIDE_BITS = {"fla-core", "kernels", "mistral-common", "pillow", "sentencepiece", "tiktoken"}
# These share huggingface-hub with transformers, whose major versions need different ones.
FOLLOW_TRANSFORMERS = {"accelerate", "datasets", "peft", "trl"}
MAX_LISTED = 20
# Earlier versions of torch name their Triton exactly.
TRITON = {(2, 14): "3.8.0", (2, 15): "3.9.0", (2, 16): "3.9.0"}
FLA = "flash-linear-attention"
HEADER = "# Every node installs these versions. To choose another, name it in requirements.txt.\n"


@dataclass
class Request:
    requirements: str | None
    # What the nodes install besides, and what the script imports.
    packages: list[str]
    imports: list[str]
    has_tilelang: bool
    # A version, and what needs it.
    oldest_torch: tuple[str, str]
    on_gpu: bool
    # The text of the earlier pins, and their folder.
    earlier: str | None
    earlier_place: str | None
    copied: list[str]
    secrets: list[str]
    release: str


@dataclass
class Installed:
    version: Version
    dependencies: dict[str, SpecifierSet]
    runs_on_nodes: bool
    is_from_source: bool


@cache
def installed(name: str) -> Installed | None:
    try:
        package = metadata.distribution(name)
        about = package.metadata
        needed = filter(applies, map(Requirement, package.requires or []))
        # conda records the folder in which it has built a release.
        is_conda = "conda" in (package.read_text("INSTALLER") or "")
        origin = json.loads(package.read_text("direct_url.json") or "{}")
        return Installed(
            Version(about["Version"]),
            {canonicalize_name(it.name): it.specifier for it in needed},
            NODE_PYTHON in SpecifierSet((about.get_all("Requires-Python") or [""])[0]),
            not is_conda and bool(origin),
        )
    except (metadata.PackageNotFoundError, ValueError, TypeError):
        return None


def published(name: str, version: Version) -> Version:
    """The version on PyPI: without `+cpu` or `+cu128`, and without conda's build number."""
    is_conda = name == "torch" and not version.is_prerelease
    return Version(version.base_version if is_conda else version.public)


def exact(specifiers: SpecifierSet) -> Version | None:
    equal = (it.version for it in specifiers if it.operator == "==" and "*" not in it.version)
    return next(map(Version, equal), None)


def has_upper_bound(specifiers: SpecifierSet) -> bool:
    return any(it.operator not in (">", ">=", "!=") for it in specifiers)


class Choice:
    def __init__(self, request: Request) -> None:
        self.request = request
        self.file = Requirements(request.copied, request.secrets)
        self.file.read(request.requirements or "")
        self.problems = defaultdict(list, self.file.problems)
        self.required: dict[str, SpecifierSet] = defaultdict(SpecifierSet)
        for it in self.file.wanted + self.file.constraints:
            self.required[it.name] &= it.specifier
        self.by_url = {it.name for it in self.file.wanted + self.file.constraints if it.url}
        lines = (line.partition("#")[0].strip() for line in (request.earlier or "").splitlines())
        pins = map(Requirement, filter(None, lines))
        self.earlier = {str(canonicalize_name(it.name)): exact(it.specifier) for it in pins}
        # Each package's remaining versions, the preferred one first.
        self.choices = {name: self.candidates(name) for name in sorted(self.names())}

    def names(self) -> set[str]:
        request = self.request
        named = {it.name for it in self.file.wanted} | {"torch", "numpy"}
        named |= {*request.packages, *request.imports, *["tilelang"] * request.has_tilelang}
        extras = [f"{it.name}[{','.join(it.extras)}]" for it in self.file.wanted]
        for name in installed_by([*named, *extras]):
            here = installed(name)
            if name in TESTED or name in ALSO_DECIDE_BITS or here and "torch" in here.dependencies:
                named.add(name)
        return (named | self.earlier.keys()) - {"elastic-train", "triton"}

    def flaw(self, name: str, version: Version) -> str | None:
        """Why nodes cannot install or use a version."""
        oldest, user = self.request.oldest_torch
        here = installed(name)
        if version.is_devrelease or version.is_prerelease and (name == "torch" or version.local):
            return "PyPI has no nightly, NGC or source builds"
        if name == "torch" and version < Version(oldest):
            return f"{user} needs torch {oldest} or newer"
        is_too_old = name == "numpy" and version < Version("1.26")
        if is_too_old or here and here.version == version and not here.runs_on_nodes:
            return "the nodes have Python 3.12"
        return None

    def local(self, name: str) -> Version | None:
        """This machine's version, if nodes can have it."""
        here = installed(name)
        if not here or here.is_from_source or self.flaw(name, here.version):
            return None
        return published(name, here.version)

    def tested(self, name: str) -> list[Version]:
        if name != "torch":
            return [Version(TESTED[name])] if name in TESTED else []
        here, versions = installed(name), [*map(Version, TESTED_TORCH)]
        return versions[::-1] if here and here.version.release >= versions[-1].release else versions

    def fits_transformers(self, name: str, tried: Version | None) -> bool:
        """False if requirements.txt needs an older major version than `name` was `tried` with."""
        if name not in FOLLOW_TRANSFORMERS or not tried:
            return True
        required = self.required["transformers"]
        minors = [f"{tried.major + it // 100}.{it % 100}" for it in range(200)]
        later = (Version(f"{minor}.{patch}") for minor in minors for patch in range(20))
        versions = chain([exact(required), tried], later)
        return any(it and it.major >= tried.major and it in required for it in versions)

    def candidates(self, name: str) -> list[Version]:
        if name in self.by_url:
            return []
        if version := exact(self.required[name]):
            return [Version(version.public)]
        versions: list[Version | None] = []
        if self.fits_transformers(name, self.earlier.get("transformers")):
            versions.append(self.earlier.get(name))
        if self.fits_transformers(name, self.local("transformers")):
            versions.append(self.local(name))
        if self.fits_transformers(name, Version(TESTED["transformers"])):
            versions += self.tested(name)
        usable = [it for it in dict.fromkeys(versions) if it and not self.flaw(name, it)]
        return [it for it in usable if self.required[name].contains(it, prereleases=True)]

    def pin(self, name: str) -> Version | None:
        return next(iter(self.choices.get(name, [])), None)

    def origins(self, name: str) -> set[int]:
        """Which of the consistent sets of versions has this package's pin."""
        pin = self.pin(name)
        has_pin = [pin == self.earlier.get(name), pin == self.local(name), pin in self.tested(name)]
        return {index for index, it in enumerate(has_pin) if pin and it}

    def conflicts(self, name: str, other: str, needed: SpecifierSet) -> bool:
        """Whether `name`, which needs `other` on this machine, may rule out that one's pin."""
        if self.pin(name) and self.pin(name) == self.local(name):
            if version := self.pin(other):
                return not needed.contains(version, prereleases=True)
            required = self.required[other]
            return bool(needed and required) and has_upper_bound(needed & required)
        if other == "torch" and "2.99" in needed:
            return False  # Unlike torchvision, it does not need one release.
        is_limited = bool(self.pin(other)) or has_upper_bound(self.required[other])
        is_untried = not self.origins(name) & self.origins(other)
        return is_limited and is_untried and has_upper_bound(needed)

    def give_way(self) -> bool:
        """Drops one version that conflicts with another. Returns whether there was one."""
        for name in self.choices:
            here = installed(name)
            for other, needed in here.dependencies.items() if here else ():
                if other in self.choices and self.conflicts(name, other, needed):
                    if weaker := self.weaker(name, other):
                        del self.choices[weaker][0]
                        return True
        return False

    def weaker(self, name: str, other: str) -> str | None:
        """Which of a package and its dependency loses its pin, if any can."""
        bound, other_bound = self.required[name], self.required[other]
        # A lower bound may ask for a newer dependency, but must not decide the job's torch.
        is_bound = has_upper_bound(bound) or (bool(bound) and other != "torch")
        if not (self.pin(name) or is_bound or name in self.by_url):
            return None  # pip takes a version that fits the dependency.
        was_pinned = self.pin(other) == self.earlier.get(other)
        claims = {
            other: (has_upper_bound(other_bound), was_pinned, other == "torch"),
            name: (is_bound, name in self.earlier, name == "torch"),
        }
        free = [it for it in claims if self.pin(it) and not exact(self.required[it])]
        return min(free, key=claims.__getitem__, default=None)

    def add_kernels(self) -> None:
        """Adds the versions that follow from torch's and from transformers'."""
        torch = self.pin("torch")
        if torch and not exact(self.required["triton"]) and "triton" not in self.by_url:
            self.choices["triton"] = self.tritons(torch)
        if FLA in self.request.packages and FLA not in self.by_url:
            fits = (self.pin("transformers") or "0") in SpecifierSet(">=5.6.2,<6")
            default = self.pin("fla-core") or Version("0.6.2" if fits else "0.5.2")
            self.choices[FLA] += [default] if default in self.required[FLA] else []

    def tritons(self, torch: Version) -> list[Version]:
        """The versions of Triton that are known to fit `torch`."""
        versions = [self.earlier.get("triton") if torch == self.earlier.get("torch") else None]
        here, local = installed("torch"), self.local("triton")
        if here and local and torch == self.local("torch") and "triton" in here.dependencies:
            if local in here.dependencies["triton"]:
                versions.append(local)
            else:
                why = f"torch {torch} rules out this machine's version, so the nodes get another"
                self.problems[why].append(f"triton {local}")
        tested = TRITON.get((torch.major, torch.minor))
        versions.append(Version(tested) if tested else None)
        fitting = [it for it in versions if it and it in self.required["triton"]]
        if not fitting and torch.release >= min(TRITON):
            why = f"torch {torch} leaves a version open: name it in requirements.txt"
            self.problems[why].append("triton")
        return fitting

    def check_requirements(self) -> None:
        file, problems, indexes = self.request.requirements, self.problems, self.file.indexes
        for it in self.file.wanted:
            version = exact(it.specifier)
            if it.name == "elastic-train":
                if not it.specifier.contains(self.request.release, prereleases=True):
                    problems[f"{file} names another elastic than --wheel: remove it"].append(
                        str(it)
                    )
            elif version and (flaw := self.flaw(it.name, version)):
                problems[f"{file} has versions that fail on the nodes: {flaw}"].append(str(it))
            elif version and version.local and not indexes:
                problems[f"{file} has builds that PyPI lacks: remove the + part"].append(str(it))
            elif not it.url and not installed(it.name):
                advice = "so they may fail or conflict on the nodes: install them here first"
                problems[f"{file} has packages that this machine lacks, {advice}"].append(it.name)
        for_cpu = [it for it in indexes if it.rstrip("/").endswith("/cpu")]
        for_cpu += [str(it) for it in self.file.wanted if "+cpu" in str(it).replace("%2B", "+")]
        if for_cpu and self.request.on_gpu:
            problems[f"{file} gives the nodes builds without CUDA: remove that"] += for_cpu

    def check_pin(self, name: str) -> None:
        here, pin, earlier = installed(name), self.pin(name), self.earlier.get(name)
        place = self.request.earlier_place
        if earlier and pin != earlier:
            why = f"the nodes get other versions than those of {place}, which may round differently"
            self.problems[why].append(f"{name} {pin or 'unpinned'}, not {earlier}")
        is_same = here and pin == published(name, here.version) and not here.is_from_source
        if not here or is_same or name in self.by_url or name == "triton":
            return
        if pin and pin == earlier:
            why = f"they keep those of {place}. To change one, name it in requirements.txt"
            why += ". If that fleet has never trained, delete its files"
        elif here.is_from_source:
            why = "these were installed from a file or from source. Name that in requirements.txt"
        else:
            why = self.flaw(name, here.version) or (
                "these may not fit requirements.txt or the other versions. To try the nodes' "
                "versions, install them here, and write the files again"
            )
        self.problems[f"the nodes get other versions than this machine's: {why}"].append(
            f"{name} {pin or 'unpinned, so any'}, not {here.version}"
        )


def choose(request: Request) -> dict[str, object]:
    choice = Choice(request)
    while choice.give_way():
        pass
    choice.add_kernels()
    choice.check_requirements()
    for name in choice.choices:
        choice.check_pin(name)
    pins = [f"{name}=={pin}\n" for name in sorted(choice.choices) if (pin := choice.pin(name))]
    warnings = []
    for why, items in choice.problems.items():
        items = list(dict.fromkeys(items))
        more = [f"and {len(items) - MAX_LISTED} more"] * (len(items) > MAX_LISTED)
        warnings.append("\n      ".join([why, *items[:MAX_LISTED], *more]))
    return {"pins": HEADER + "".join(pins), "warnings": warnings}


if __name__ == "__main__":
    print(json.dumps(choose(Request(**json.loads(sys.argv[1])))))
