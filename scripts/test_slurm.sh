#!/usr/bin/env bash
# Runs examples/multinode.slurm on a real Slurm with eight nodes on this machine, with the fake
# trainer. It needs root. Everything runs in its own network, mount and PID namespaces.
#
#   test_slurm.sh FOLDER   which holds elastic and fake-worker
set -euo pipefail

if [ $$ != 1 ]; then
    for program in slurmctld slurmd sbatch munged ip; do
        if ! command -v "$program" >/dev/null || [ "$EUID" != 0 ]; then
            echo "test-slurm: needs root, and Debian's slurmctld slurmd slurm-client munge iproute2" >&2
            exit 1
        fi
    done
    exec unshare --net --mount --pid --kill-child --mount-proc "$0" "$@"
fi

programs=$(realpath "$1")
root=$(realpath "$(dirname "$0")/..")
work=$(mktemp -d)
cd "$work"
unset "${!SLURM_@}" "${!SBATCH_@}" "${!ELASTIC_@}"
export SLURM_CONF=$work/slurm.conf PATH=$work/bin:$PATH

fail() {
    tail -n 30 slurm-*.out >&2 || true
    echo "test-slurm: FAILED: $1; the files are kept in $work" >&2
    exit 1
}
await() {
    local until=$((SECONDS + 300))
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$until" ] || fail "timed out waiting for: $*"
        sleep 1
    done
}

start_cluster() {
    ip link set lo up
    # getaddrinfo returns no IPv4 address while 127.0.0.1 is the only one.
    ip address add 127.0.0.2/8 dev lo
    echo "127.0.0.1 localhost $HOSTNAME ${HOSTNAME%%.*}" >hosts
    for n in {1..8}; do echo "127.0.0.1$n n$n"; done >>hosts
    mount --bind hosts /etc/hosts
    mkdir bin state
    # The nodes share one network stack, so each listens on its own address.
    cat >bin/elastic <<END
#!/bin/sh
exec "$programs/elastic" "\$@" \${SLURMD_NODENAME:+--listen \$SLURMD_NODENAME:29400}
END
    chmod +x bin/elastic
    cat >slurm.conf <<END
ClusterName=test
SlurmctldHost=${HOSTNAME%%.*}(127.0.0.1)
SlurmUser=root
AuthInfo=socket=$work/munge.socket,cred_expire=10
StateSaveLocation=$work/state
SlurmctldPidFile=$work/state/slurmctld.pid
SlurmdSpoolDir=$work/state/%n
SlurmdPidFile=$work/state/%n.pid
ProctrackType=proctrack/linuxproc
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=2
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=n[1-8] NodeHostname=${HOSTNAME%%.*} NodeAddr=127.0.0.1 Port=[28001-28008]
PartitionName=spot Nodes=ALL PriorityTier=1 Default=YES
PartitionName=urgent Nodes=ALL PriorityTier=2
END
    mungekey --create --keyfile munge.key
    munged --force --key-file "$work/munge.key" --socket "$work/munge.socket" \
        --pid-file "$work/munge.pid" --log-file "$work/munge.log" --seed-file "$work/munge.seed"
    slurmctld -D >slurmctld.log 2>&1 &
    for n in {1..8}; do slurmd -D -N "n$n" >"slurmd-n$n.log" 2>&1 & done
    await scontrol update partitionname=spot state=up
}

# As on a login node, the agents' Unix sockets are out of reach.
login() {
    find outputs/elastic/nodes -name admin.sock -print0 | unshare --mount sh -c \
        'xargs -0rn1 mount --bind /dev/null && exec elastic "$@" --dump-folder outputs/elastic' - "$@"
}
step() { login status | grep -oPm1 'step \K\d+'; }
is_past() { [ "$(step)" -gt "$1" ]; }
mesh_is() { login status | grep -P "^mesh .*: $1\$"; }
trains_on() { await mesh_is "$1" && await is_past "$(($(step || echo 0) + 3))"; }
job_has() { scontrol show job "$job" | grep -w "$1"; }
submit() { job=$(sbatch --parsable "$root/examples/multinode.slurm" job.toml "$@"); }
# No periodic checkpoint is ever due, so only a signal can have saved this step.
has_saved() {
    local saved
    saved=$(find outputs/elastic/checkpoint -name 'step-*' | sed 's/.*-//' | sort -n | tail -n1)
    [ "${saved:-0}" -ge "$1" ] || fail "step $1 was not saved"
}
pace() { echo -n "$1" >"$ELASTIC_FAKE_PACE"; }

start_cluster
export ELASTIC_FAKE_PACE=$work/pace
elastic data prepare "$root/README.md" --out data >/dev/null
cat >job.toml <<END
[training]
dataset_path = "data"
seq_len = 64
local_batch_size = 1
global_batch_size = 8
steps = 3000
[checkpoint]
interval = 100000
[elastic]
worker_bin = "$programs/fake-worker"
failure_budget_ms = 3000
END
pace 0
digest=$(elastic run --standalone 1 job.toml --dump-folder quiet | grep 'weights sha256')
pace 100000

echo "test-slurm: an invalid configuration is not requeued"
submit --training.no_such_key=1
await job_has ExitCode=2:0
job_has Restarts=0 >/dev/null || fail "it was requeued"

echo "test-slurm: a node goes down"
submit
trains_on '(n[1-4] ?){4}'
scontrol update nodename=n3 state=down reason=test
trains_on '(n[124] ?){3}'
job_has Restarts=0 >/dev/null || fail "it was requeued"

echo "test-slurm: a crashed task restarts"
kill -KILL "$(login status | awk '$1 == "n2" { print $5 }')"
await grep 'lost node n2' "slurm-$job.out"
trains_on '(n[124] ?){3}'

echo "test-slurm: a preemption saves, and the job is requeued on other nodes"
before=$(step)
urgent=$(sbatch --parsable --partition=urgent --nodelist=n1,n2,n4 --wrap 'sleep 1000')
trains_on '(n[5-8] ?){4}'
has_saved "$before"
scancel "$urgent"

echo "test-slurm: the time limit saves and requeues"
before=$(step)
scontrol update jobid="$job" timelimit=10
await job_has JobState=PENDING
scontrol update jobid="$job" timelimit=60
has_saved "$before"
trains_on '(n\d ?){4}'

echo "test-slurm: the batch host goes down"
before=$(step)
host=$(job_has BatchHost | cut -d= -f2)
scontrol update nodename="$host" state=down reason=test
await job_has Restarts=3
trains_on "((?!$host)n\\d ?){4}"
has_saved "$before"

echo "test-slurm: drain and stop from a login node; a stopped job is not requeued"
node=$(mesh_is '.*' | grep -oP 'n\d$')
login drain "$node"
trains_on '(n\d ?){3}'
# Longer than the pause before a task restarts.
await is_past "$(($(step) + 30))"
mesh_is '(n\d ?){3}' >/dev/null || fail "the drained node came back"
login events | grep "$node" >/dev/null || fail "the drain is not among the events"
before=$(step)
login stop
await job_has JobState=COMPLETED
has_saved "$before"

echo "test-slurm: scancel saves, and does not requeue"
submit
trains_on '(n\d ?){4}'
before=$(step)
scancel "$job"
await job_has JobState=CANCELLED
has_saved "$before"

echo "test-slurm: the job ends with the digest of an undisturbed run"
pace 0
submit
await job_has JobState=COMPLETED
grep -qx "$digest" "slurm-$job.out" || fail "the digest differs"
if grep -qFf outputs/elastic/token slurm-*.out; then fail "the token is in a job's log"; fi
echo "test-slurm: passed on $(sbatch --version)"
rm -rf "$work"
