#!/usr/bin/env bash
# Makes the Python environment that tests compare against: the full PyTorch
# (4.8 GB). Repeating it costs nothing.
#
#   VENV  where to (default .venv)
set -euo pipefail
cd "$(dirname "$0")/.."

venv=${VENV:-.venv}
wanted="torch==2.11.0 numpy safetensors==0.8.0 transformers==5.27.1 accelerate==1.16.0"
wanted+=" huggingface_hub ruff==0.17.8 mypy==2.5.0"
wanted+=" peft==0.22.0 bitsandbytes==0.50.2 torchao==0.18.0"
wanted+=" pytest==9.2.0 diffusers==0.43.0 pyarrow==27.0.0 trl==1.20.0 datasets==5.2.0"
# Reads the docstrings for docs/reference/python-api.md.
wanted+=" griffelib==2.4.1"
# The S3 server.
wanted+=" moto[s3]==5.2.7 flask flask-cors pillow"

complete() {
    # shellcheck disable=SC2086 # several requirements
    "$venv/bin/python" - $wanted 2>/dev/null <<'PYTHON'
from importlib.metadata import version
import sys
for wanted in sys.argv[1:]:
    name, _, number = wanted.partition("==")
    name = name.partition("[")[0]
    if version(name) != (number or version(name)):
        sys.exit(1)
PYTHON
}

# Only the tests of images see it, because it makes every import of transformers slower.
add_torchvision() {
    [ -d "$venv/vision/torchvision" ] ||
        "$venv/bin/pip" install --quiet --no-deps --target "$venv/vision" torchvision==0.26.0
}

if complete; then
    add_torchvision
    exit 0
fi
echo "venv: installing $wanted into $venv (4.8 GB)"
if ! [ -x "$venv/bin/pip" ]; then
    python3 -m venv "$venv" || {
        echo "venv: python3 cannot make environments (Debian: apt install python3-venv)" >&2
        exit 1
    }
fi
# shellcheck disable=SC2086 # several requirements
"$venv/bin/pip" install --quiet $wanted
add_torchvision
complete
