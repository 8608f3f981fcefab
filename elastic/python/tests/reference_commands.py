"""Generates docs/reference/commands.md from `--help`, which clap derives from the definitions.

It asks the programs, because the flags of `generate` and of some benchmarks are defined in
`elastic-worker`.
"""

import os
import re
import subprocess
from collections.abc import Iterator

from harness import ELASTIC

INTRODUCTION = """\
# Commands

`elastic COMMAND --help` prints these descriptions, and those of the commands and flags that this
page leaves out. `elastic run` and some other commands also take every
[setting](configuration.md) as a flag, as in `--training.steps 100`.
"""
# The only subcommands of these commands that get a section.
SECTIONS = {
    "ckpt": {"ls", "verify", "show", "to-hf", "to-peft", "from-hf"},
    "token": {"create"},
    "bench": set(),
}
# The commands that name a job with the flags of `status`.
OF_A_JOB = {"dashboard", "events", "report", "stop", "resume", "drain", "evict", "readmit", "token"}
JOB_FLAGS = ("--dump-folder", "--checkpoint-folder", "--join", "--token")
# Groups of flags that a sentence replaces, by command and heading.
LEFT_OUT = {
    ("torchrun", "Options"): "It takes torchrun's own flags and `PET_` variables, and adds these:",
    ("chaos", "Simulation"): "`--simulate` replays a trace in a simulator; `--help` has its flags.",
}
# configuration.md has the settings.
KEYS = re.compile(r"^Settings \(.*?(?=^Exit codes:)", re.MULTILINE | re.DOTALL)
# A heading, and the indented or empty lines below it.
SECTION = re.compile(r"^(\w[^\n]*):\n((?: .*\n|\n(?= ))+)", re.MULTILINE)
# The name of a command, an argument or a flag, and its description.
ENTRY = re.compile(r"^ {2,6}(\S+(?: \S+)*)(.*\n(?: {7}.*\n|\n)*)", re.MULTILINE)
# A code span, or a word without the punctuation around it.
WORD = re.compile(r"`[^`]*`|[^\s(`]*[^\s().,;:`]")
# Words that are code: flags, keys and files, variables, and whatever Markdown would interpret.
CODE = re.compile(r"--?[a-zA-Z].*|.*[a-z_]{3}\.[a-z].*|.*[_<*$].*")
FACT = re.compile(r"\[(default|env|possible values|alias(?:es)?): (.*?)=?\]")


def help_text(command: list[str]) -> str:
    # The help shows the values of variables, and is as wide as the terminal.
    environment = {name: value for name, value in os.environ.items() if "ELASTIC" not in name}
    environment |= {"COLUMNS": "100", "NO_COLOR": "1"}
    text = subprocess.check_output([ELASTIC, *command, "--help"], env=environment, text=True)
    return KEYS.sub("", re.sub(r" +\n", "\n", text))


def prose(text: str) -> str:
    def mark(word: re.Match[str]) -> str:
        return f"`{word[0]}`" if CODE.fullmatch(word[0]) and "`" not in word[0] else word[0]

    return WORD.sub(mark, " ".join(text.split()))


def description(text: str) -> str:
    """clap drops the last period, and appends facts such as `[default: 1]`."""
    text = re.sub(r"\.?\n\n +(?=Possible values:\n)", ". ", text)
    text = re.sub(r"\n +- (\S+): ", r". `\1`: ", text).replace("values:.", "values:")
    text = " ".join(text.split())
    sentence = prose(FACT.sub("", text)).rstrip(".")
    sentences = [sentence[:1].upper() + sentence[1:]]
    for kind, value in FACT.findall(text):
        values = "`, `".join(value.split(", "))
        label = "Environment variable" if kind == "env" else kind.capitalize()
        sentences.append(f"{label}: `{values}`")
    return " ".join(f"{sentence}." for sentence in sentences if sentence)


def has_section(command: list[str]) -> bool:
    return len(command) == 1 or command[1] in SECTIONS.get(command[0], command)


def link(command: list[str]) -> str:
    if not has_section(command):
        return f"`{command[-1]}`"
    return f"[`{command[-1]}`](#elastic-{'-'.join(command)})"


def table(heading: str, rows: list[tuple[str, str]]) -> str:
    lines = [f"| {name} | {description(text)} |" for name, text in rows]
    return "\n".join([f"| {heading} | Description |", "|---|---|", *lines]) if rows else ""


def notes(text: str) -> Iterator[str]:
    """Free text. A paragraph with indented lines is laid out by hand, and stays as it is."""
    for paragraph in filter(str.strip, text.split("\n\n")):
        heading, indent, rest = paragraph.strip("\n").partition("\n  ")
        yield prose(heading)
        if indent:
            lines = rest.replace("\n  ", "\n")
            is_example = heading.startswith("Example")
            yield f"```sh\n{example(lines)}\n```" if is_example else f"```text\n{lines}\n```"


def example(lines: str) -> str:
    """Joins the lines that clap has wrapped, and makes comments of the remarks beside them."""
    lines = re.sub(r"(?<!\\)\n(?!elastic)", " ", lines)
    return re.sub(r"(?<=\S)( {3,})", r"\1# ", lines)


def paragraphs(command: list[str]) -> Iterator[str]:
    about, _, text = help_text(command).partition("Usage: ")
    usage, _, text = text.partition("\n\n")
    if command:
        yield f"{'#' * (len(command) + 1)} `elastic {' '.join(command)}`"
        yield from (description(it) for it in about.split("\n\n"))
        # The command shares its help with another one.
        if usage.split()[1] != command[0]:
            yield f"It takes the same flags as {link(usage.split()[1:2])}."
            return
        yield "```text\n" + re.sub(r"\n +", "\n", usage) + "\n```"

    subcommands, job_flags = [], []
    parent = command[0] if command else None
    while (section := SECTION.match(text)) and not is_free_text(section[1]):
        heading, entries = section[1], ENTRY.findall(section[2])
        text = text[section.end() :].lstrip("\n")
        entries = [it for it in entries if it[0] not in ("help", "-h, --help")]
        if parent in OF_A_JOB:
            job_flags += [name.split()[0] for name, _ in entries if name.startswith(JOB_FLAGS)]
            entries = [it for it in entries if not it[0].startswith(JOB_FLAGS)]
        if (parent, heading) in LEFT_OUT:
            yield LEFT_OUT[parent, heading]
        elif heading.startswith("Commands"):
            subcommands += [[*command, name] for name, _ in entries]
            yield table(heading, [(link([*command, name]), about) for name, about in entries])
        else:
            title = heading if heading in ("Arguments", "Options") else f"Options: {heading}"
            # GitHub and MkDocs have no common way to escape a bar in a table's code.
            yield table(title, [(f"`{name.replace('|', ' or ')}`", it) for name, it in entries])

    if job_flags:
        yield prose(f"Name the job as for STATUS: {', '.join(job_flags)}.").replace(
            "STATUS", link(["status"])
        )
    if not command:
        yield "## Exit codes"
        yield table("Code", ENTRY.findall(text.partition("Exit codes:\n")[2]))
    else:
        yield from notes(text.partition("Exit codes:\n")[0])
    for subcommand in filter(has_section, subcommands):
        yield from paragraphs(subcommand)


def is_free_text(heading: str) -> bool:
    return heading.startswith(("Example", "Start here", "Flags, as", "Exit codes"))


def page() -> str:
    return INTRODUCTION + "".join(f"\n{part}\n" for part in paragraphs([]) if part)
