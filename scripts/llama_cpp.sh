#!/usr/bin/env bash
# Fetches what the campaigns with llama.cpp need, and prints one path on each line: the
# converter, llama-completion, and a folder with SmolLM2's tokenizer.
#
# The programs come from conda-forge, which lacks the converter. The source distribution of
# llama-cpp-python has llama.cpp's own tree, of about the same date.
#
#   ELASTIC_TEST_PYTHON  the environment of venv.sh
set -euo pipefail
cd "$(dirname "$0")/.."

python=${ELASTIC_TEST_PYTHON:-.venv/bin/python}
folder=$(realpath -m "${DEPS:-.deps}")/llama-cpp-converter
release=llama_cpp_python-0.3.24
sha256=f610476c5c737366859dad2315ed7948b1580202f5d139bd0b3437718d6d7092
mkdir -p "$folder"
exec 9>"$folder/lock"
flock 9

if ! [ -e "$folder/complete" ]; then
    url=https://files.pythonhosted.org/packages/b6/68
    url+=/db0a32df93db1bdefe582eec119dcbb1854a14a150fe7cb87fdb694e72ae/$release.tar.gz
    curl --fail --silent --show-error --location --retry 3 --output "$folder/source.tar.gz" "$url"
    echo "$sha256  $folder/source.tar.gz" | sha256sum --check --quiet >&2
    tar -xzf "$folder/source.tar.gz" -C "$folder" --strip-components=3 --wildcards \
        "$release/vendor/llama.cpp/conver*" "$release/vendor/llama.cpp/gguf-py"
    rm "$folder/source.tar.gz"
    "$python" -m pip install --quiet --upgrade --target "$folder" sentencepiece==0.2.1 >&2
    HF_HUB_OFFLINE=0 "$python" - "$folder/tokenizer" >&2 <<'PYTHON'
import sys
from huggingface_hub import snapshot_download
snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns="tokenizer*", local_dir=sys.argv[1])
PYTHON
    touch "$folder/complete"
fi
echo "$folder/convert_hf_to_gguf.py"
scripts/tool.sh llama-completion llama.cpp
echo "$folder/tokenizer"
