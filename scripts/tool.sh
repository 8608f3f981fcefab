#!/usr/bin/env bash
# Prints the path of a program that a test needs. If it is not on PATH, micromamba installs it.
#
#   tool.sh PROGRAM CONDA_FORGE_PACKAGE
set -euo pipefail

prefix=$(realpath -m "${DEPS:-.deps}")/$2
PATH=$PATH:$prefix/bin
if ! command -v "$1" >/dev/null; then
    if ! command -v micromamba >/dev/null; then
        echo "tool: put $1 on PATH, or micromamba, which installs it from conda-forge" >&2
        exit 1
    fi
    micromamba create --quiet --yes --prefix "$prefix" --override-channels -c conda-forge "$2" >&2
fi
command -v "$1"
