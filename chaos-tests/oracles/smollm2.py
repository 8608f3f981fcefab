"""Copies the assets of SmolLM2-135M-Instruct from the Hugging Face hub into a folder.

Usage: smollm2.py FOLDER
"""

import shutil
import sys
from pathlib import Path

from huggingface_hub import hf_hub_download

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
FILES = ["generation_config.json", "merges.txt", "tokenizer.json", "tokenizer_config.json"]


def main() -> None:
    (folder,) = map(Path, sys.argv[1:])
    folder.mkdir(parents=True, exist_ok=True)
    for name in FILES:
        shutil.copyfile(hf_hub_download(MODEL, name), folder / name)


if __name__ == "__main__":
    main()
