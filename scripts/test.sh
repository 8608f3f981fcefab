#!/usr/bin/env bash
# Builds and runs tests with nextest. Start it through make, which sets the environment.
#
#   test.sh [--all] [--minio] [--package CRATE] [NAME...]
#
#   --all      also run the ignored tests whose name starts with `campaign_`; implies --minio
#   --minio    run the tests of buckets again, against MinIO instead of moto
#   --package  only this crate, without doc tests
#   NAME       only tests whose name contains it, without doc tests
set -euo pipefail
cd "$(dirname "$0")/.."

all='' minio='' package=''
while [ $# -gt 0 ]; do
    case $1 in
    --all) all=1 minio=1 && shift ;;
    --minio) minio=1 && shift ;;
    --package) package=$2 && shift 2 ;;
    *) break ;;
    esac
done
names=("$@")
targets=(--workspace --tests)
[ -z "$package" ] || targets=(--package workspace-features --package "$package" --tests)

# Whether one of these crates is being tested.
selected() { [ -z "$package" ] || [[ " $* " == *" $package "* ]]; }

export PATH=$PATH:$(realpath -m "$DEPS")/tools/bin
if ! cargo nextest --version >/dev/null 2>&1; then
    echo "test: installing cargo-nextest into $DEPS/tools"
    cargo install --locked --debug --root "$DEPS/tools" --version 0.9.100 cargo-nextest
fi

# Cargo compares modification times only, so it would take what another checkout built in
# the same target directory for this checkout's.
stamp=$CARGO_TARGET_DIR/checkout
if [ -e "$stamp" ] && [ "$(cat "$stamp")" != "$(pwd -P)" ]; then
    cargo tree --workspace --depth 0 --prefix none | awk 'NF { print "--package=" $1 }' |
        xargs cargo clean
fi
mkdir -p "$CARGO_TARGET_DIR"
pwd -P >"$stamp"

venv=''
if selected chaos-tests dcp engine gpu-tests nccl-double; then
    scripts/venv.sh &
    venv=$!
    trap wait EXIT
fi
if [ -z "$package" ]; then
    cargo build --workspace --lib --bins --tests
elif selected chaos-tests gpu-tests; then
    cargo build --workspace --lib --bins
fi
cargo nextest run "${targets[@]}" --no-run
[ -z "$venv" ] || wait "$venv"

# Short, because the paths of Unix sockets are limited to 108 bytes.
TMPDIR=$(mktemp -d "${TMPDIR:-/tmp}/e.XXXX")
# Two slots a CPU: see .config/nextest.toml.
export TMPDIR NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((2 * $(nproc)))}

# A test that needs something of the machine is marked as ignored, and runs in a second
# pass if its probe succeeds.
ordinary='all()' ignored='none()' skipped=()
[ -z "$all" ] || ignored='test(/(^|::)campaign_/)'
needs() {
    local test=$1 what=$2 name wanted=$((${#names[@]} == 0))
    shift 2
    for name in "${names[@]}"; do [[ $test != *"$name"* ]] || wanted=1; done
    [ "$wanted" = 1 ] || return 0
    if "$@" >/dev/null 2>&1; then
        ignored+=" | test(=$test)"
    else
        ordinary+=" - test(=$test)"
        skipped+=("$test: needs $what")
    fi
}
mounts_tmpfs() {
    unshare --mount mount -t tmpfs tmpfs "$TMPDIR" ||
        unshare --user --map-root-user --mount mount -t tmpfs tmpfs "$TMPDIR"
}
mounts_images() {
    truncate -s 1M "$TMPDIR/disk" && mkfs.ext4 -q -F "$TMPDIR/disk" &&
        unshare --mount mount -o loop "$TMPDIR/disk" "$TMPDIR"
}
if selected transport; then
    needs collective::tests::limits::whoever_finds_no_free_port_is_told_so \
        "user namespaces" unshare --user --map-root-user --net true
fi
if selected chaos-tests; then
    needs bad_machine::ckpt_1_a_full_disk_loses_no_checkpoint_on_a_real_disk \
        "mount namespaces" mounts_tmpfs
    needs bad_machine::live_1_a_node_whose_disk_breaks_or_is_full_is_replaced \
        "root and loop devices" mounts_images
    needs partitions::gen_2_unplugged_nodes_come_back "root and network namespaces" \
        unshare --net sh -c 'ip link add name br0 type bridge && ip link add type veth'
    for test in hugging_face::a_published_model_goes_on_here finetune::a_published_model_is_fine_tuned; do
        needs "$test" "the Hugging Face hub" \
            "$ELASTIC_TEST_PYTHON" chaos-tests/oracles/smollm2.py "$TMPDIR/smollm2"
    done
    for test in a_million_steps_on_a_thousand_nodes_make_a_small_page_and_markup_stays_text \
        the_dashboard_follows_a_job_and_serves_nothing_else \
        the_report_of_a_chaos_run_shows_its_verdict_faults_and_incidents; do
        needs "page::$test" "Chromium, on PATH or in CHROMIUM" "${CHROMIUM:-chromium}" --version
    done
    needs released::traj_1_float32_digests_equal_the_recorded_ones \
        "the kind of CPU that recorded them" \
        python3 chaos-tests/released/fixtures.py same-cpu "$CARGO_TARGET_DIR/debug"
fi

failed=0
second=(--run-ignored only --filterset "$ignored" "${names[@]}")
extra=$(cargo nextest list "${targets[@]}" --cargo-quiet "${second[@]}" | grep -c . || true)
# NAME may match in the second pass only.
[ "$extra" = 0 ] || export NEXTEST_NO_TESTS=pass
cargo nextest run "${targets[@]}" --filterset "$ordinary" "${names[@]}" || failed=1
if [ "$extra" != 0 ]; then
    cargo nextest run "${targets[@]}" "${second[@]}" || failed=1
fi
if [ -n "$minio" ]; then
    if program=$(scripts/tool.sh minio minio-server); then
        ELASTIC_TEST_MINIO=$program cargo nextest run "${targets[@]}" --no-tests pass \
            --filterset 'test(s3) | test(bucket)' "${names[@]}" || failed=1
    else
        skipped+=("MinIO: needs minio or micromamba on PATH")
    fi
fi
if [ -z "$package" ] && [ ${#names[@]} = 0 ]; then
    cargo test --workspace --doc || failed=1
fi
for line in "${skipped[@]}"; do echo "test: SKIPPED $line"; done
if [ "$failed" = 1 ]; then
    echo "test: failed; the tests' files are kept in $TMPDIR" >&2
    exit 1
fi
rm -rf "$TMPDIR"
