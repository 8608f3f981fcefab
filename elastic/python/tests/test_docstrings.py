"""The examples in the docstrings of the public API."""

from pathlib import Path

from commands import write_model, write_records, write_tokenizer
from harness import PYTHON, SCRIPTS, Process


def test_every_example_in_a_docstring_runs() -> None:
    write_tokenizer("tokenizer")
    write_model()
    write_records("chats.jsonl")
    Path("pairs.jsonl").write_text('{"prompt": "Q?", "chosen": "Yes", "rejected": "No"}')
    cache = str(Path("cache").absolute())
    output = Process(PYTHON, SCRIPTS / "docstring_examples.py", XDG_CACHE_HOME=cache).finish()
    assert "ran 23 examples" in output, output
    # The examples of `Step.once` and `Accelerator.once` write these.
    assert Path("model.pt").exists() and Path("out/model.safetensors").exists()
