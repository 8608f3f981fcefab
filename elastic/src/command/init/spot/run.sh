#!/bin/bash
# Installs and runs one node, from the folder that has `venv`, `job`, `pins.txt` and the wheel.
set -e
. venv/bin/activate
export PYTHONPYCACHEPREFIX=$PWD/pycache
cd job
python -m pip install --quiet --no-compile -c ../pins.txt @@packages@@
@@kernels@@touch ../started
elastic run @@arguments@@ --elastic.device=@@device@@ --restart --dump-folder ../outputs
# What remains is the job's output, such as the model that a script has saved.
find . -type f ! -newer ../started -delete
