#!/usr/bin/env bash
# Builds the manylinux wheel. Its tag names the oldest glibc that it runs on: 2.28, as torch's, if
# micromamba or conda can fetch that one, and otherwise about this machine's.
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
conda=$(command -v micromamba conda | head -1) || true
if [ -n "$conda" ] && "$conda" create --quiet --yes --no-deps --prefix "$work/manylinux" \
    --override-channels --channel conda-forge sysroot_linux-64=2.28 libstdcxx-ng=7; then
    export ELASTIC_MANYLINUX=$work/manylinux
else
    echo "wheel: without micromamba or conda, it needs a glibc as new as this machine's" >&2
fi
if [ "$(uname -sm)" = "Linux x86_64" ]; then
    scripts/setup.sh newest
    ELASTIC_NEWEST_TORCH=$(realpath "${DEPS:-.deps}"/libtorch-newest/torch)
    export ELASTIC_NEWEST_TORCH
fi
pip wheel --verbose --no-deps --wheel-dir "$work" .
# The installed torch supplies libtorch, and decides which of the bindings are loaded.
auditwheel repair --exclude 'libtorch*.so' --exclude 'libc10*.so' --exclude libelastic_torch.so \
    --wheel-dir "${DIST:-dist}" "$work"/*.whl
