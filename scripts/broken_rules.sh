#!/usr/bin/env bash
# Breaks one rule at a time in a copy of this tree, and lets the simulated worlds find
# out: each has to be noticed by a scenario or within SEEDS worlds. The rules are in RULES, a
# patch with one switch for all of them, so that the copy is built once.
set -euo pipefail
cd "$(dirname "$0")/.."

SEEDS=${SEEDS:-1000}
RULES=chaos-tests/tests/worlds/broken_rules.patch

copy=$(mktemp -d "${TMPDIR:-/tmp}/elastic-broken-XXXXXX")
trap 'rm -rf "$copy"' EXIT
git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents -t "$copy"
cd "$copy"
# Cargo knows a package by its place in the workspace: in one folder with the real ones,
# broken crates would pass for them.
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$OLDPWD/target}/broken-rules
git apply "$RULES"
cargo test --package chaos-tests --test worlds --no-run

simulate() {
    ELASTIC_BROKEN_RULE=$rule ELASTIC_WORLDS=0..$SEEDS \
        cargo test --quiet --package chaos-tests --test worlds -- "$@" 2>&1
}

missed=0
for rule in $(sed -n 's/^+.*is_broken("\([^"]*\)").*/\1/p' "$RULES"); do
    if told=$(simulate --skip worlds && simulate --exact worlds); then
        echo "$rule: broken, and $SEEDS worlds did not notice"
        missed=1
    else
        echo "$rule: $(grep --max-count 1 'seed=' <<<"$told" || tail -n 3 <<<"$told")"
    fi
done
exit "$missed"
