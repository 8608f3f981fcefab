#!/usr/bin/env bash
# Documents the crates with their private and hidden items, on which the product runs, and fails on
# a broken link. Start it through make, which sets the environment.
set -euo pipefail

# Cargo calls this script as its rustdoc. As a variable of cargo's, RUSTC_BOOTSTRAP would rebuild
# the dependencies.
if [ $# -gt 0 ]; then
    RUSTC_BOOTSTRAP=1 exec rustdoc "$@" -Z unstable-options --document-hidden-items --deny warnings
fi
cd "$(dirname "$0")/.."
RUSTDOC=$PWD/scripts/rustdoc.sh cargo doc --release --workspace --no-deps --keep-going \
    --document-private-items
