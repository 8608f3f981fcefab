#!/usr/bin/env bash
# Breaks one rule at a time in a copy of this tree, and checks that a world or a unit test notices.
# broken_rules.patch has all the mutants behind one switch, so that the copy is built once, and
# broken_rules.txt names the test for each. Arguments select rules.
# If a rule's label has an invariant, the worlds ignore the other invariants, and a failure of the
# world itself, such as a job that never ends, counts only under its own label.
set -euo pipefail
cd "$(dirname "$0")/.."

SEEDS=${SEEDS:-1000}
worlds=chaos-tests/tests/worlds
built=$(realpath -m "${CARGO_TARGET_DIR:-target}")/release

# Beside the build, since a temporary folder may be in memory.
mkdir -p "$built"
copy=$(mktemp -d "$built/../broken-rules-XXXXXX")
trap 'rm -rf "$copy"' EXIT
# Files keep their times, so that cargo compiles only the patched crates and those above them.
git ls-files -z --cached --others --exclude-standard |
    tar --null --files-from - --ignore-failed-read --format posix -c | tar -x -C "$copy"
cd "$copy"
GIT_CEILING_DIRECTORIES=$(dirname "$copy") git apply $worlds/broken_rules.patch

# The copy has its own target folder, because its broken crates would pass for the real ones.
export CARGO_TARGET_DIR=$copy/target
mkdir -p target/release/deps
if [ -d "$built/deps" ]; then
    cp -a --reflink=auto "$built"/{.fingerprint,build} target/release
    find "$built/deps" -maxdepth 1 \( -name 'lib*' -o -name '*.d' \) ! -name '*.o' \
        -exec cp -a --reflink=auto -t target/release/deps {} +
fi

# The package chaos-tests also needs crates that the worlds do not.
mkdir worlds
cat >worlds/Cargo.toml <<TOML
[package]
name = "worlds"
version.workspace = true
edition.workspace = true

[dependencies]
$(printf '%s.workspace = true\n' actors dcp job job-types layouts serde_json tempfile world)

[[test]]
name = "worlds"
path = "../$worlds/main.rs"
TOML
sed -i 's/^members = \[/&"worlds",/' Cargo.toml

selected=$(IFS='|' && echo "${*:-[^# ]+}")
rows=$(grep -E "^($selected) " $worlds/broken_rules.txt) || { echo "NO SUCH RULE: $*"; exit 1; }
# Unit tests get a named target, because --lib would also build workspace-features and the engine.
targets=(-p worlds --test worlds)
for crate in $(grep -oP '\S+(?=/)' <<<"$rows" | sort -u); do
    folder=$(grep -oP "^$crate = \{ path = \"\K[^\"]+" Cargo.toml) ||
        { echo "NO SUCH CRATE: $crate"; exit 1; }
    printf '\n[[test]]\nname = "unit_%s"\npath = "src/lib.rs"\n' "${crate//-/_}" >>"$folder/Cargo.toml"
    targets+=(-p "$crate" --test "unit_${crate//-/_}")
done
quickly=()
for crate in actors dcp job trajectory transport world worlds; do
    quickly+=(--config "profile.release.package.$crate.opt-level=1")
    quickly+=(--config "profile.release.package.$crate.codegen-units=16")
done
# A test runner sets these, and some build scripts would run again because of them.
unset RUSTC_WRAPPER "${!CARGO_PKG_@}" "${!CARGO_MANIFEST_@}"
cargo test --release "${quickly[@]}" -p workspace-features "${targets[@]}" --no-run

# simulate RULE SEEDS TEST. A test stops at its first failing seed.
simulate() {
    local target=worlds program
    [[ $3 != */* ]] || target=unit_${3%/*}
    program=$(find target/release/deps -name "${target//-/_}-*" -type f -executable)
    ELASTIC_BROKEN_RULE=$1 ELASTIC_WORLDS=$2 ELASTIC_WORLDS_JUDGE=$judge "$program" --exact "${3#*/}" 2>&1
}

missed=0
while read -r rule test; do
    judge=$(grep -oP '^[A-Z]+-\d+' <<<"$rule") && grep -rqF --include=*.rs "\"$judge\"" $worlds || judge=''
    if output=$(simulate "$rule" "0..$SEEDS" "$test"); then
        case $output in
            *"ok. 0 passed"*) echo "$rule: NO SUCH TEST, or it is ignored: $test" ;;
            *) echo "$rule: NOT NOTICED by $test" ;;
        esac
        missed=1
        continue
    fi
    if [ -n "$judge" ] && other=$(grep -oP -m 1 "seed=\d+ at \d+ ms: (?!$judge:).*" <<<"$output"); then
        echo "$rule: NOTICED UNDER ANOTHER LABEL: $other"
        missed=1
        continue
    fi
    # A failure without a seed may be one of the whole run, such as an excuse above its share.
    control=0..$SEEDS
    if seed=$(grep -oP -m 1 'seed=\K\d+' <<<"$output" | head -n 1); then
        control=$seed..$((seed + 1))
    fi
    if simulate none "$control" "$test" >/dev/null; then
        echo "$rule: $(grep -m 1 'seed=' <<<"$output" || grep -m 1 -A 1 panicked <<<"$output")"
    else
        echo "$rule: $test ALSO FAILS while no rule is broken"
        missed=1
    fi
done <<<"$rows"
exit "$missed"
