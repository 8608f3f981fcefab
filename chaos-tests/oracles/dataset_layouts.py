"""Repositories of datasets and requests for their files: known layouts, and generated ones."""

import json
import random
from dataclasses import dataclass, field
from typing import Any

import yaml

SHARD = "data/train-00000-of-00001.parquet"
TRAIN_WORDS = ["train", "train", "train", "training", "Train"]
OTHER_WORDS = ["test", "test", "validation", "valid", "dev", "val", "eval", "Test", "holdout"]
PLAIN_WORDS = ["data", "part", "chats", "latest", "en", "raw", "v2", "contest", "a b", "é", "c#"]
ENDINGS = ["jsonl", "jsonl", "json", "parquet", "csv", "tsv", "txt", "arrow", "jsonl.gz", "ndjson"]
ODD_ENDINGS = ["jsonl.bz2", "json.zst", "zip", "png", "py", "JSON", "jsonl.md5", "md"]
CLUTTER = [
    *"dataset_info.json config.json state.json metadata.csv LICENSE .gitattributes".split(),
    *".cache/train.jsonl __pycache__/train.json scripts/eval.py train.py logo.png".split(),
]


@dataclass
class Case:
    files: list[str]
    # The content of README.md and .huggingface.yaml.
    cards: dict[str, str] = field(default_factory=dict)
    config: str | None = None
    split: str | None = None
    # A file, a folder or a pattern, in place of a configuration and a split.
    part: str | None = None
    revision: str | None = None
    # Whether the configuration that is read lists its splits. Otherwise the files' names decide.
    declares_splits: bool = False


def card(settings: str, before: str = "") -> dict[str, str]:
    return {"README.md": f"{before}---\nconfigs:\n- config_name: default\n{settings}\n---\n"}


def many_configs(count: int) -> list[dict[str, Any]]:
    splits = [{"split": split, "path": f"unused/{split}/*"} for split in ("train", "test")]
    return [{"config_name": f"language{n}", "data_files": splits} for n in range(count)]


def known() -> list[Case]:
    large = {"configs": [{"config_name": "en", "data_files": "a.csv"}, *many_configs(1000)]}
    return [
        Case([SHARD, "raw/train.jsonl", "raw/train_v1.jsonl"]),
        Case([SHARD, "data/train_rejected-00000-of-00001.parquet"]),
        Case(["train/a.jsonl", "test/b.jsonl", "train_sample.jsonl"]),
        Case(["train_v2/train.csv", "train_v2/test.csv"], card("  data_dir: train_v2")),
        Case(["a.jsonl", "b.jsonl", "c.json"], card("  data_files: [a.jsonl, b.jsonl, c.json]")),
        Case(["data.csv", "other.csv"], card("  data_files: data.csv", before="\n")),
        Case(["code_test_gen_train.jsonl", "other_train.jsonl"]),
        Case(["a.jsonl.gz", "b.jsonl.bz2"]),
        Case(["a.jsonl.bz2", "b.jsonl.bz2", "c.csv"]),
        Case(["a.jsonl.bz2", "test.jsonl"], part="*"),
        Case(["a.parquet", "b.jsonl", "b.jsonl.md5"]),
        Case(["a.jsonl.md5", "data/train.tsv"], card('  data_files: ["*"]')),
        Case(["a.json", "b.png", "c.png"]),
        Case(["train/notes.md", "a_train.csv"]),
        Case(["data/test.jsonl", "data/val.jsonl"], part="data"),
        Case(["Train.csv", "Test.csv"]),
        Case(["data/train-00000.jsonl", "data/test-00000.jsonl"], part="data"),
        Case(["data/train-00000.jsonl", "data/test-00000.jsonl"], part="data/test*"),
        Case(["c#.jsonl", "100%25.jsonl"], revision="refs/convert/parquet"),
        Case([f"a/{n}.jsonl" for n in range(1100)] + ["b/0.jsonl"], part="b"),
        Case(["a.csv", "b.csv"], {"README.md": f"---\n{json.dumps(large)}\n---\n"}, config="en"),
    ]


def generated(seed: int) -> Case:
    draw = random.Random(seed)
    roots = draw.sample(["", "", "", "data/", "en/", "train_v2/", "dev-tools/", "a/b/"], 2)
    roots = roots[: draw.choice([1, 1, 2])]
    ending = draw.choice(ENDINGS)
    files = sorted({root + name for root in roots for name in names(draw, ending)})
    case = Case(files, revision=draw.choice([None] * 4 + ["v1.0", "refs/pr/3", "commit"]))
    if draw.random() < 0.5:
        add_card(draw, case, roots)
    if draw.random() < 0.2:
        case.config = None
        case.part = draw.choice([pattern(draw, files), draw.choice(files).rpartition("/")[0]])
        # In a path, `#` begins the configuration.
        case.part = case.part.replace("#", "?") or "*"
    elif draw.random() < 0.25:
        case.split = draw.choice(["train", "test", "validation", "train_sft"])
    case.files += draw.sample(CLUTTER, draw.choice([0, 0, 1, 3]))
    if draw.random() < 0.02:
        case.files += [f"Images/{n}.bin" for n in range(1200)]
    return case


def names(draw: random.Random, usual_ending: str) -> list[str]:
    """The files of a few splits, mostly named in one style."""
    styles = [
        "data/{split}-0000{n}-of-00002",
        "data/{split}_sft-0000{n}-of-00002-9f3a",
        "{split}/{word}{n}",
        "{word}/{split}/{n}",
        "{word}{sep}{split}/{n}",
        "{split}{sep}{word}",
        "{word}{sep}{split}{n}",
        "{word}{sep}{other}{sep}{split}",
        "{split}",
        "{word}{n}",
    ]
    usual_style = draw.choice(styles)
    splits = draw.choices(OTHER_WORDS, k=draw.randrange(3))
    splits += draw.choices(TRAIN_WORDS, k=draw.choice([0, 1, 1, 2, 2, 3, 3]))
    found = []
    for split in splits or ["all"]:
        style = usual_style if draw.random() < 0.8 else draw.choice(styles)
        ending = usual_ending if draw.random() < 0.85 else draw.choice(ENDINGS + ODD_ENDINGS)
        stem = style.format(
            split=split,
            n=draw.randrange(2),
            word=draw.choice(PLAIN_WORDS),
            other=draw.choice(OTHER_WORDS),
            sep=draw.choice("-._ "),
        )
        found.append(f"{stem}.{ending}")
    return found


def pattern(draw: random.Random, files: list[str]) -> str:
    """One that matches at least one of the files."""
    path = draw.choice(files)
    folder, slash, name = path.rpartition("/")
    ending = name.rpartition(".")[2]
    start = folder + slash
    options = [path, path, f"{start}*", f"{start}{name[:3]}*", f"{start}*.{ending}", f"{start}**"]
    return draw.choice([*options, f"**/*.{ending}", f"{start}[{name[0]}]?*", f"./{path}"])


def settings(draw: random.Random, files: list[str], root: str) -> dict[str, Any]:
    """An entry of `configs`, without its name."""
    config: dict[str, Any] = {}
    if root and draw.random() < 0.5:
        config["data_dir"] = draw.choice([root, root.rstrip("/")])
        files = [path.removeprefix(root) for path in files if path.startswith(root)]

    def patterns() -> str | list[str]:
        if draw.random() < 0.5:
            return pattern(draw, files)
        return [pattern(draw, files), pattern(draw, files)]

    kind = draw.random()
    if kind < 0.5:
        splits = ["train", *draw.sample(["test", "validation", "train_sft"], draw.randrange(3))]
        config["data_files"] = [{"split": split, "path": patterns()} for split in splits]
    elif kind < 0.75:
        config["data_files"] = patterns()
    return config


def add_card(draw: random.Random, case: Case, roots: list[str]) -> None:
    titles = draw.sample(["default", "en", "2024.10", "no", "sample-10BT"], len(roots))
    configs = [
        {"config_name": title} | settings(draw, case.files, root)
        for title, root in zip(titles, roots, strict=True)
    ]
    if len(configs) > 1 and "default" not in titles and draw.random() < 0.6:
        configs[1]["default"] = True
    case.config = draw.choice([None, *titles])
    for config in configs:
        is_default = len(configs) == 1 or "default" in (config["config_name"], *config)
        if config["config_name"] == case.config or is_default and case.config is None:
            case.declares_splits = any(
                isinstance(entry, dict) for entry in config.get("data_files", [])
            )
    if draw.random() < 0.03:
        configs += many_configs(1000)
    header = {"license": "mit", "configs": configs, "tags": ["configs: none", "---"]}
    text = yaml.safe_dump(
        header,
        default_flow_style=draw.choice([False, False, None, True]),
        default_style=draw.choice([None, None, '"']),
        indent=draw.choice([2, 4]),
        allow_unicode=draw.random() < 0.5,
        sort_keys=draw.random() < 0.5,
    )
    text = text.replace("default: true", f"default: {draw.choice(['true', 'True', 'yes'])}")
    if draw.random() < 0.1:
        case.cards = {".huggingface.yaml": text} | card("  data_files: '*'")
        return
    start = draw.choice(["", "", "", "\n", " \n\n"])
    readme = f"{start}---\n# A comment\n{text}---\n# Title\n\n---\nconfigs: see above\n"
    case.cards = {"README.md": readme.replace("\n", draw.choice(["\n", "\n", "\r\n"]))}
