#!/usr/bin/env bash
# Writes gpu-check.tar.xz: the wheel, chaos-tests/gpu/check, and the trainers that it compares.
# `gpu_bundle.sh FOLDER` replaces FOLDER with its contents instead, for this machine.
#
#   DIST           the folder of the wheel and of the bundle (default dist)
#   BUNDLE_PYTHON  the GPU machine's version of Python (default 3.12), on which Unsloth depends
#   PYTHON         with FOLDER, the interpreter that runs the check (default python3)
set -euo pipefail
cd "$(dirname "$0")/.."

MAX_BYTES=40000000
dist=${DIST:-dist}
wheel=$(ls -t "$dist"/elastic_train-*.whl | head -1)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
at=$work/gpu-check
python=${BUNDLE_PYTHON:-3.12}
[ $# = 0 ] || python=$("${PYTHON:-python3}" -c 'import sys; print("%d.%d" % sys.version_info[:2])')

install() {
    python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
        --no-deps --no-compile --only-binary=:all: --implementation cp \
        --python-version "$python" --platform manylinux2014_x86_64 \
        $(printf -- '--platform manylinux_2_%s_x86_64 ' {17..41}) --target "$at/$1" "${@:2}"
}
install site "$wheel" --requirement chaos-tests/gpu/check/peers.txt
install unsloth --requirement chaos-tests/gpu/check/unsloth.txt
# What does not train on NVIDIA GPUs with CUDA 13, and the symbols that only stacks need.
rm -rf "$at"/*/bin "$at"/unsloth/{studio,unsloth_cli,tests} "$at"/site/torchao/*.so
find "$at/site/bitsandbytes" -name '*.so' ! -name '*cuda130*' ! -name '*_cpu*' -delete
strip "$at"/site/_elastic/{bin/elastic,bin/elastic-worker.bin,native.abi3.so}
cp -r chaos-tests/gpu/check "$at/check"
find "$at" -name __pycache__ -prune -exec rm -r {} +
cat >"$at/run" <<'RUN'
#!/bin/sh
# PYTHON names the interpreter that has torch and transformers.
here=$(cd "$(dirname "$0")" && pwd)
export PYTHONPATH="$here:$here/site${PYTHONPATH:+:$PYTHONPATH}"
# Without bytecode, every process would compile its imports, and that would count as its start.
if [ -n "${PYTHONDONTWRITEBYTECODE:-}" ]; then
    unset PYTHONDONTWRITEBYTECODE
    export PYTHONPYCACHEPREFIX="$here/bytecode"
fi
exec "${PYTHON:-python3}" -m check --unsloth "$here/unsloth" "$@"
RUN
chmod +x "$at/run"
if [ $# = 1 ]; then
    [ ! -e "$1" ] || [ -d "$1/check" ] || { echo "gpu-bundle: $1 is no bundle" >&2 && exit 1; }
    rm -rf "$1"
    mv "$at" "$1"
    exit
fi

# The programs share most of their code, which only a large dictionary finds.
tar --create --sort=name --directory "$work" gpu-check |
    xz --x86 --lzma2=preset=6,dict=128MiB >"$work/bundle"
bytes=$(stat --format=%s "$work/bundle")
if [ "$bytes" -gt "$MAX_BYTES" ]; then
    echo "gpu-bundle: it has $bytes bytes, more than $MAX_BYTES" >&2
    exit 1
fi
mv "$work/bundle" "$dist/gpu-check.tar.xz"
echo "gpu-bundle: wrote $dist/gpu-check.tar.xz, $((bytes / 1000000)) MB. On the GPU machine:"
echo "    tar -xf gpu-check.tar.xz && gpu-check/run"
