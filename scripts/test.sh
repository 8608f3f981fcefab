#!/usr/bin/env bash
# Builds and runs tests with nextest. Start it through make, which sets the environment.
#
#   test.sh [--all | --campaigns] [--minutes N] [--minio] [--lint] [--no-run]
#           [--package CRATE | --changed COMMIT] [NAME...]
#
#   --all      also run the campaigns, with scripts/campaigns.py; implies --minio
#   --campaigns  run only the campaigns
#   --minutes  only the campaigns that have waited longest, for about so long
#   --minio    run the tests of buckets again, against MinIO instead of moto
#   --lint     run scripts/lint.sh beside the tests
#   --no-run   only build and install
#   --package  only this crate, without doc tests
#   --changed  only the tests near what differs from COMMIT, the simulation and one job
#   NAME       only tests whose name contains it, without doc tests
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/phase.sh

SMOKE='test(=worlds) | test(=peers::peer_1_single_kills_read_no_checkpoint_in_the_engine)'
# Tests that only compute. They read no clock, so they can run at the lowest CPU priority.
CLOCKLESS='binary_id(chaos-tests::worlds) | package(/^(job|job-types|layouts|trajectory|world)$/)'

all='' tests=1 campaigns='' minutes=() minio='' lint='' run=1 packages=() filter='all()'
while [ $# -gt 0 ]; do
    case $1 in
    --all) all=1 campaigns=1 minio=1 ;;
    --campaigns) tests='' campaigns=1 ;;
    --minutes) minutes=(--minutes "$2") && shift ;;
    --minio) minio=1 ;;
    --lint) lint=1 ;;
    --no-run) run='' ;;
    --package) packages=("$2") && shift ;;
    --changed)
        near=$(python3 scripts/changed.py "$2") && shift || exit
        packages=(chaos-tests) filter=$SMOKE
        while read -r package selection; do
            [ -z "$package" ] || { packages+=("$package") && filter+=" | ($selection)"; }
        done <<<"$near"
        echo "test: running $filter"
        ;;
    *) break ;;
    esac
    shift
done
names=("$@")
targets=(--workspace)
[ ${#packages[@]} = 0 ] || targets=(--package=workspace-features "${packages[@]/#/--package=}")

# Whether one of these crates is being tested.
selected() {
    local package
    for package in "${packages[@]}"; do [[ " $* " != *" $package "* ]] || return 0; done
    [ ${#packages[@]} = 0 ]
}

# Some mirrors of the hub ask for a timeout of years, which overflows in huggingface_hub's HTTP client.
if [ "${HF_HUB_ETAG_TIMEOUT:-0}" -gt 86400 ]; then
    export HF_HUB_ETAG_TIMEOUT=86400
fi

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
        xargs cargo clean --release
fi
mkdir -p "$CARGO_TARGET_DIR"
pwd -P >"$stamp"

# The null CUDA runtime is compiled against the Python environment.
prepare() {
    scripts/venv.sh || return
    if selected gpu-tests && [ -z "${ELASTIC_TEST_GPUS:-}" ]; then
        # The tests that need it report a failure.
        chaos-tests/gpu/null/run.sh true || :
        chaos-tests/gpu/null/run.sh --real-nccl true || :
    fi
}
venv=''
trap wait EXIT
if selected chaos-tests dcp engine gpu-tests; then
    phase "Python environment (during the build)" prepare &
    venv=$!
fi
# With this list, nextest does not wait for cargo's lock, which clippy and the doc tests hold.
binaries=$(mktemp "$CARGO_TARGET_DIR/binaries.XXXX")
trap 'wait; rm -f "$binaries"' EXIT
export ELASTIC_RUSTC_WRAPPER=${RUSTC_WRAPPER:-} RUSTC_WRAPPER=$PWD/scripts/rustc.sh
export ELASTIC_TEST_MEASURE=$CARGO_TARGET_DIR/measure
build() {
    cc -Wall -O1 -o "$ELASTIC_TEST_MEASURE" scripts/measure.c || return
    if [ ${#packages[@]} = 0 ]; then
        cargo build --release --workspace --lib --bins --tests --timings || return
    elif selected chaos-tests gpu-tests; then
        cargo build --release --workspace --lib --bins || return
    fi
    cargo nextest list --release "${targets[@]}" --tests --list-type=binaries-only \
        --message-format=json >"$binaries"
}
phase "build" build
[ -z "$venv" ] || wait "$venv"
[ -n "$run" ] || exit 0

# Short, because the paths of Unix sockets are limited to 108 bytes.
ELASTIC_TEST_DISK=$(mktemp -d "${TMPDIR:-/tmp}/e.XXXX")
# Jobs sync hundreds of small files, which costs nothing in memory. A container's /dev/shm is often
# too small, or mounted with noexec.
if [ -z "${TMPDIR:-}" ] && [ "$(df --output=avail -k /dev/shm | tail -1)" -gt $((6 << 20)) ] &&
    [[ $(findmnt -no OPTIONS -T /dev/shm) != *noexec* ]]; then
    TMPDIR=$(mktemp -d /dev/shm/e.XXXX)
else
    TMPDIR=$ELASTIC_TEST_DISK
fi
export ELASTIC_TEST_DISK ELASTIC_TEST_COSTS=$CARGO_TARGET_DIR/test-costs.tsv
: >"$ELASTIC_TEST_COSTS"
# A job would refuse real GPUs that this libtorch cannot use. Their driver ignores this name.
[ -n "${ELASTIC_TEST_GPUS:-}" ] || [ ! -e /dev/nvidiactl ] || export CUDA_VISIBLE_DEVICES=doubles
# Four slots per CPU: see .config/nextest.toml.
export TMPDIR NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((4 * $(nproc)))}

# Campaigns, and tests that need something of the machine, are ignored by plain `cargo test`.
# Here every test runs unless a filter excludes it.
filter="($filter)" skipped=() no_campaigns=' - test(/(^|::)campaign_/)'
# These are slow only on the test doubles.
[ -z "${ELASTIC_TEST_GPUS:-}" ] || no_campaigns=' - (test(/(^|::)campaign_/) - test(::campaign_gpus_))'
needs() {
    local test=$1 what=$2 name wanted=$((${#names[@]} == 0))
    shift 2
    for name in "${names[@]}"; do [[ $test != *"$name"* ]] || wanted=1; done
    if [ -n "$tests" ] && [ "$wanted" = 1 ] && ! "$@" >/dev/null 2>&1; then
        filter+=" - test(=$test)"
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
if selected hub; then
    needs cache_file::tests::a_download_in_another_pid_namespace_keeps_its_file "user namespaces" \
        unshare --user --map-root-user --pid --fork --mount-proc true
fi
if selected chaos-tests; then
    needs bad_machine::ckpt_1_a_full_disk_loses_no_checkpoint_on_a_real_disk \
        "mount namespaces" mounts_tmpfs
    needs bad_machine::live_1_a_node_whose_disk_breaks_or_is_full_is_replaced \
        "root and loop devices" mounts_images
    needs watching::a_restarted_container_repeats_no_alert_and_no_command "user namespaces" \
        unshare --user --map-root-user --pid --mount-proc --kill-child true
    needs partitions::gen_2_unplugged_nodes_come_back "root and network namespaces" \
        unshare --net sh -c 'ip link add name br0 type bridge && ip link add type veth'
    for test in many_steps_on_a_hundred_nodes_make_a_small_page_and_markup_stays_text \
        a_preemption_and_a_stop_are_not_shown_as_resizes \
        the_dashboard_follows_a_job_and_serves_nothing_else \
        the_report_of_a_chaos_run_shows_its_verdict_faults_and_incidents; do
        needs "page::$test" "Chromium, on PATH or in CHROMIUM" "${CHROMIUM:-chromium}" --version
    done
fi
if selected gpu-tests; then
    needs real_nccl::network::nccl_uses_the_interface_of_the_advertised_address \
        "root and network namespaces" \
        unshare --net sh -c 'ip link add name br0 type bridge && ip link add type veth'
fi
if [ "${ELASTIC_TEST_GPUS:-4}" -lt 4 ]; then
    filter+=' - test(/_on_four_gpus$/)'
    skipped+=("*_on_four_gpus: need 4 GPUs, not $ELASTIC_TEST_GPUS")
fi

preload=chaos-tests/preload/run.sh
nextest=(cargo nextest run --binaries-metadata "$binaries" --run-ignored all)
nextest+=(--config "target.'cfg(unix)'.runner = ['$ELASTIC_TEST_MEASURE']")
is_whole_suite='' foreground=$filter$no_campaigns
if [ -n "$tests" ] && [ ${#packages[@]} = 0 ] && [ ${#names[@]} = 0 ]; then
    is_whole_suite=1
    foreground+=" - ($CLOCKLESS)"
fi

# Most tests wait more than they compute, so these take the CPU time that is left over.
background() {
    local failed=0
    if [ -n "$is_whole_suite" ]; then
        phase "clockless tests (during the tests)" nice -n 19 "${nextest[@]}" --profile background \
            --filterset "($CLOCKLESS)$no_campaigns" || failed=1
        phase "doc tests (during the tests)" nice -n 19 cargo test --release --quiet --workspace --doc ||
            failed=1
    fi
    [ -z "$lint" ] || phase "lints (during the tests)" nice -n 19 scripts/lint.sh || failed=1
    return "$failed"
}
background >"$TMPDIR/background.log" 2>&1 &
beside=$!

failed=0
nextest=("$preload" "${nextest[@]}")
if [ -n "$tests" ]; then
    # With --all, the names may be those of campaigns only.
    phase "tests" "${nextest[@]}" ${all:+--no-tests warn} --filterset "$foreground" "${names[@]}" ||
        failed=1
fi
if [ -n "$campaigns" ]; then
    phase "campaigns" "$preload" python3 -B scripts/campaigns.py "$binaries" \
        ${tests:+--optional} "${minutes[@]}" "${names[@]}" || failed=1
fi
[ -z "$all" ] || no_campaigns=''
if [ -n "$minio" ]; then
    if program=$(scripts/tool.sh minio minio-server); then
        ELASTIC_TEST_MINIO=$program phase "tests against MinIO" "${nextest[@]}" --no-tests pass \
            --filterset "($filter$no_campaigns) & (test(s3) | test(bucket))" "${names[@]}" || failed=1
    else
        skipped+=("MinIO: needs minio or micromamba on PATH")
    fi
fi
wait "$beside" || failed=1
cat "$TMPDIR/background.log"
python3 -B scripts/costs.py "$ELASTIC_TEST_COSTS"
for line in "${skipped[@]}"; do echo "test: SKIPPED $line"; done
if [ "$failed" = 1 ]; then
    echo "test: failed; the tests' files are kept in $TMPDIR and $ELASTIC_TEST_DISK" >&2
    exit 1
fi
rm -rf "$TMPDIR" "$ELASTIC_TEST_DISK"
