#!/usr/bin/env bash
# Makes the environment DEPS/torch-VERSION (5 GB) for campaigns. VERSION may be `newest`, which also
# gets the tests' transformers and PEFT.
set -euo pipefail
cd "$(dirname "$0")/.."

venv=${DEPS:-.deps}/torch-$1
wanted=("torch==$1" numpy)
if [ "$1" = newest ]; then
    mapfile -t wanted < <(grep -oE '\b(transformers|peft)==[0-9.]+' scripts/venv.sh)
    wanted+=(torch numpy)
fi
[ -x "$venv/bin/pip" ] || python3 -m venv "$venv"
"$venv/bin/python" -m pip install --quiet --upgrade --no-cache-dir "${wanted[@]}"
