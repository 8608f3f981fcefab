#!/usr/bin/env bash
# rustfmt, clippy, rustdoc, ruff, mypy and actionlint. Start it through make, which sets the environment.
# ruff.toml lists the Python files that are exempt from ruff and mypy. Tests need no types.
set -uo pipefail
cd "$(dirname "$0")/.." || exit

failed=0
cargo fmt --all --check || failed=1
cargo clippy --release --workspace --all-targets --keep-going -- --deny warnings || failed=1
scripts/rustdoc.sh || failed=1
export RUFF_NO_CACHE=true
"$VENV/bin/ruff" check || failed=1
"$VENV/bin/ruff" format --check || failed=1
"$VENV/bin/ruff" check --show-files | grep '\.py$' | grep -v '/tests/' |
    xargs -d '\n' "$VENV/bin/mypy" --strict --ignore-missing-imports --follow-imports=silent \
        --cache-dir "$CARGO_TARGET_DIR/mypy" || failed=1
if actionlint=$(scripts/tool.sh actionlint actionlint); then
    "$actionlint" .github/workflows/*.yml || failed=1
else
    echo "lint: SKIPPED the GitHub workflows: needs actionlint"
fi
exit "$failed"
