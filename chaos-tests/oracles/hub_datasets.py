"""Compares the files that elastic takes from a dataset on the hub with those of `load_dataset`.

Usage: hub_datasets.py ELASTIC SCRATCH_FOLDER FIRST_SEED END_SEED [known]

Both read a test double of the hub. The files hold no data, so a run ends before a job exists.
elastic must train on the library's files, with two exceptions, which a warning must name: files
that it cannot read together with the others, and held-out files that the user did not name. It may
refuse a dataset only if it would lose a part, or train on held-out files.
"""

import os
import re
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

from dataset_hub import Hub, Repository
from dataset_layouts import Case, generated, known

# elastic refuses a file that starts like a zip archive.
JUNK = b"PK\x03\x04"
READABLE = re.compile(r"\.(jsonl?|ndjson|parquet|[ct]sv|txt|arrow)(\.gz|\.zst)?$")
HELD_OUT = re.compile(r"(?<![a-z])(test|valid(ation)?|dev|val|eval|holdout)(?![a-z])", re.I)
RUN = """run --standalone=1 --elastic.device=cpu --model.dim=16 --model.n_layers=1
    --training.dataset_cache_folder=cache"""

Splits = dict[str, set[str]]


@dataclass
class Outcome:
    said: str
    # None after a refusal.
    trained: set[str] | None

    def warns_of(self, path: str) -> bool:
        """A warning lists the first files in order, and counts the others."""
        for line in self.said.splitlines():
            if not line.startswith("elastic: warning"):
                continue
            if re.search(rf"(?<![^ ]){re.escape(path)}(?![^ ,;:])", line):
                return True
            if any(path > last for last in re.findall(r"(\S+) and [\d,]+ more", line)):
                return True
        return False


def library(hub: Hub, scratch: Path) -> Any:
    """`datasets`, set up to reach nothing but the double."""
    os.environ.update(
        HF_ENDPOINT=hub.endpoint,
        HF_HOME=str(scratch / "theirs"),
        HF_HUB_OFFLINE="0",
        HF_DATASETS_OFFLINE="0",
        HF_UPDATE_DOWNLOAD_COUNTS="0",
        HF_HUB_DISABLE_TELEMETRY="1",
        HF_HUB_DISABLE_PROGRESS_BARS="1",
        HF_HUB_DISABLE_XET="1",
        HF_TOKEN="hf_test",
        NO_PROXY="127.0.0.1",
        USE_TORCH="0",
    )
    for name in ("HF_HUB_CACHE", "TRANSFORMERS_OFFLINE"):
        os.environ.pop(name, None)
    import datasets

    assert datasets.config.HF_ENDPOINT == hub.endpoint, "this needs ELASTIC_TEST_COLD=1"
    datasets.config.USE_PARQUET_EXPORT = False
    datasets.logging.set_verbosity_error()
    datasets.disable_progress_bars()
    return datasets


def their_splits(datasets: Any, name: str, case: Case, revision: str | None) -> Splits:
    """The files of each split. There are none if the library refuses the request."""
    patterns = None
    if case.part is not None:
        is_folder = any(path.startswith(f"{case.part}/") for path in case.files)
        # A pattern also selects the folders that it matches.
        patterns = [f"{case.part}/**"] + [case.part] * (not is_folder)
    try:
        builder = datasets.load_dataset_builder(
            name, case.config, data_files=patterns, revision=revision
        )
    except (ValueError, FileNotFoundError, BadZipFile) as error:
        print(f"  load_dataset refuses: {str(error)[:80]!r}")
        return {}
    return {
        str(split): {re.sub(r".*?@[0-9a-f]{40}/(\./)?", "", url) for url in urls}
        for split, urls in builder.config.data_files.items()
    }


def our_files(folder: Path, name: str, case: Case, revision: str | None, commit: str) -> Outcome:
    path = f"hf://datasets/{name}" + (f"@{revision}" if revision else "")
    if case.part is not None:
        path += f"/{case.part}"
    elif case.config or case.split:
        path += f"#{case.config or ''}/{case.split or ''}"
    folder.mkdir()
    done = subprocess.run(
        [sys.argv[1], *RUN.split(), f"--training.dataset_path={path}"],
        cwd=folder,
        env=os.environ | {"HF_HOME": "home"},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 2, done.stderr
    if "zip archive" not in done.stderr:
        assert f"the dataset {path}" in done.stderr, done.stderr
        return Outcome(done.stderr, None)
    trained = [link.read_bytes() for link in folder.glob(f"cache/hub/*/{commit}/train-*")]
    prefix = JUNK + commit_mark(case.revision)
    assert trained and all(content.startswith(prefix) for content in trained), trained
    assert len(set(trained)) == len(trained), trained
    return Outcome(done.stderr, {content.removeprefix(prefix).decode() for content in trained})


def commit_mark(revision: str | None) -> bytes:
    return f"{revision} ".encode()


def loader(path: str) -> str | None:
    """The library's loader for a file that elastic can read."""
    found = READABLE.search(path)
    if not found or path.endswith("state.json"):
        return None
    return {"jsonl": "json", "ndjson": "json", "tsv": "csv"}.get(found[1], found[1])


def is_rightly_doubted(case: Case, splits: Splits, ours: Outcome) -> bool:
    """Whether the refusal's cause is there."""
    theirs = splits[case.split or "train"]
    held_out = {path for split in splits if HELD_OUT.search(split) for path in splits[split]}
    if re.search("named like held-out data|also held-out ones|held out for a word", ours.said):
        is_in_card = case.part is not None and HELD_OUT.search(" ".join(case.cards.values()))
        looks_held_out = any(path in held_out or HELD_OUT.search(path) for path in theirs)
        return case.split is None and bool(looks_held_out or is_in_card)
    if found := re.search(r"its card sets (\w+)", ours.said):
        return any(f"{found[1]}:" in card for card in case.cards.values())
    return False


def judge(case: Case, splits: Splits, ours: Outcome) -> str:
    theirs = splits.get(case.split or "train", set())
    readable = {path for path in theirs if loader(path)}
    has_unreadable_part = any(path.endswith(".bz2") for path in theirs)
    if ours.trained is None:
        assert not readable or has_unreadable_part or is_rightly_doubted(case, splits, ours), (
            "it is refused"
        )
        return "refused"
    is_named = case.split is not None or HELD_OUT.search(case.part or "") is not None
    for path in ours.trained:
        name = path.rpartition("/")[2]
        assert not HELD_OUT.search(name) or "train" in name.lower() or is_named, (
            f"it trains on {path}"
        )
    if not splits:
        return "read, unlike load_dataset"
    held_out = {path for split in splits if HELD_OUT.search(split) for path in splits[split]}
    if case.split is None:
        unasked = ours.trained & held_out - theirs
        assert not unasked or not case.declares_splits, f"it trains on held-out {unasked}"
    for path in ours.trained & held_out if case.split is None else []:
        is_guess = not case.declares_splits and "train" in path.rpartition("/")[2].lower()
        assert is_guess or ours.warns_of(path), f"{path} is also in a held-out split"
    if ours.trained == theirs:
        return "equal"
    assert ours.trained <= theirs or not readable, "it takes other files"
    loaders = {loader(path) for path in ours.trained}
    for path in theirs - ours.trained:
        is_held_out = path in held_out or HELD_OUT.search(path) or case.part and case.cards
        is_foreign = loader(path) is None or loader(path) not in loaders and case.part is None
        assert is_foreign or is_held_out and case.split is None, f"it loses {path}"
        is_documentation = path.endswith(("LICENSE", ".py"))
        assert is_documentation or ours.warns_of(path), f"it leaves out {path} in silence"
    assert all(map(ours.warns_of, ours.trained - theirs)), "it takes other files in silence"
    return "different, with a warning"


def publish(case: Case) -> tuple[Repository, str]:
    """The repository, and the commit of the case. Its files say which commit they are of."""
    repository = Repository()
    commit = ""
    for revision in (None, case.revision):
        files = {path: JUNK + commit_mark(revision) + path.encode() for path in case.files}
        cards = {path: text.encode() for path, text in case.cards.items()}
        commit = repository.push(revision or "main", files | cards)
    return repository, commit


def main() -> None:
    scratch = Path(sys.argv[2])
    hub = Hub()
    datasets = library(hub, scratch)
    cases = {f"seed{seed}": generated(seed) for seed in range(int(sys.argv[3]), int(sys.argv[4]))}
    if sys.argv[5:] == ["known"]:
        cases |= {f"known{index}": case for index, case in enumerate(known())}
    verdicts: Counter[str] = Counter()
    failures = []
    for title, case in cases.items():
        name = f"owner/{title}"
        hub.repositories[name], commit = publish(case)
        revision = commit if case.revision == "commit" else case.revision
        splits = their_splits(datasets, name, case, revision)
        ours = our_files(scratch / title, name, case, revision, commit)
        try:
            verdict = judge(case, splits, ours)
        except AssertionError as error:
            verdict = "wrong"
            failures.append(f"{title}: {error}\n{case!r:.900}\n{splits!r:.600}\n{ours.said}")
        verdicts[verdict] += 1
        print(f"{title}: {verdict}")
    print(f"compared {len(cases)} cases: {dict(verdicts)}")
    sys.exit("\n".join(failures) or 0)


if __name__ == "__main__":
    main()
