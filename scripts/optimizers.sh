#!/usr/bin/env bash
# Installs the packages behind the optional values of the Trainer's `optim`, which only a campaign
# uses, and prints their folder.
#
#   DEPS                 where to
#   ELASTIC_TEST_PYTHON  the environment of venv.sh, which has their dependencies
set -euo pipefail

folder=$(realpath -m "${DEPS:-.deps}/optimizers")
wanted="galore-torch==1.0 apollo-torch==1.0.3 grokadamw==0.1.2 torch-optimi==0.3.3"
wanted+=" lomo-optim==0.1.1 schedulefree==1.4.1"

if [ "$(cat "$folder/wanted" 2>/dev/null)" != "$wanted" ]; then
    rm -rf "$folder"
    # shellcheck disable=SC2086 # several requirements
    "$ELASTIC_TEST_PYTHON" -m pip install --quiet --no-deps --target "$folder" $wanted >&2
    echo "$wanted" >"$folder/wanted"
fi
echo "$folder"
