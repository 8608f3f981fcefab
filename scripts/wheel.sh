#!/usr/bin/env bash
# Builds the manylinux wheel. Its tag names the oldest glibc that this machine's build runs on.
#
#   PYTHON  the interpreter (default python3)
#   DIST    where to (default dist)
set -euo pipefail
cd "$(dirname "$0")/.."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
"${PYTHON:-python3}" -m venv "$work"
PATH=$work/bin:$PATH
pip install --quiet 'auditwheel>=6.4,<7' patchelf
pip wheel --verbose --no-deps --wheel-dir "$work" .
# The installed torch supplies libtorch.
auditwheel repair --exclude 'libtorch*.so' --exclude 'libc10*.so' --wheel-dir "${DIST:-dist}" \
    "$work"/*.whl
