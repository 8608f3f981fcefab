#!/usr/bin/env bash
# Documents the crates with their private items, and fails on a broken link. Start it through make,
# which sets the environment.
set -euo pipefail
cd "$(dirname "$0")/.."
RUSTDOCFLAGS="--deny warnings" cargo doc --release --workspace --no-deps --keep-going \
    --document-private-items
