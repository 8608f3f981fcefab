#!/bin/bash
# Trains on four nodes, and survives lost nodes, preemptions and the time limit:
#   sbatch examples/multinode.slurm job.toml [more arguments of elastic run]
# For GPUs, give sbatch --gpus-per-node 8.
# Outputs go to outputs/JOB_NAME below the submit directory, which all nodes must see.
#SBATCH --job-name=elastic
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --time=24:00:00
# A lost node does not end the job.
#SBATCH --no-kill
# Save and stop ten minutes before the time limit. Allow for a step and a whole save.
#SBATCH --signal=TERM@600
#SBATCH --requeue
#SBATCH --open-mode=append

: "${1:?usage: sbatch examples/multinode.slurm CONFIG [ARGUMENTS]}"
min_nodes=${MIN_NODES:-2}
# Failures are not requeued forever. Preemptions and time limits do not count.
max_failures=${MAX_FAILURES:-3}

# Each task of a job array is a run of its own, unless RUN_NAME names one for all.
name=$SLURM_JOB_NAME${SLURM_ARRAY_TASK_ID:+-$SLURM_ARRAY_TASK_ID}
folder=$SLURM_SUBMIT_DIR/outputs/${RUN_NAME:-$name}
# Tasks leave their verdicts here: srun's exit code is only the highest of theirs.
export VERDICTS=$folder/slurm/$SLURM_JOB_ID/${SLURM_RESTART_COUNT:-0}
mkdir -p "$VERDICTS" || exit 2

# `elastic status` on a login node reads the token from this file too.
if [ ! -s "$folder/token" ]; then
    (umask 077 && head -c 24 /dev/urandom | base64 >"$folder/token")
fi
ELASTIC_TOKEN=${ELASTIC_TOKEN:-$(cat "$folder/token")}
export ELASTIC_TOKEN

# Slurm may end a job that loses the host of this script, without a requeue. One task asks for it.
export BATCH_HOST=$SLURMD_NODENAME
requeue_if_orphaned() {
    # At most one task a second, so that a large job does not flood the controller.
    mkdir "$VERDICTS/asked-$(date +%s)" 2>/dev/null || return
    case $(sinfo --noheader --nodes="$BATCH_HOST" --format=%T) in
    *down* | *drained\**) scontrol requeue "$SLURM_JOB_ID" ;;
    esac
}

# Runs one node, and restarts it after an eviction or a crash. It finds its peers in Slurm's
# variables, and gets Slurm's signals directly.
task() {
    local signalled='' summary=$VERDICTS/$SLURMD_NODENAME.json code=75
    trap 'signalled=1; requeue_if_orphaned' TERM
    while [ -z "$signalled" ] && ! compgen -G "$VERDICTS/*.verdict" >/dev/null; do
        elastic run --summary "$summary" "$@" &
        # A signal interrupts the wait.
        while kill -0 $! 2>/dev/null; do wait $!; done
        wait $!
        code=$?
        case $code in
        0) touch "$VERDICTS/finished.verdict" ;;
        130) [ -n "$signalled" ] || touch "$VERDICTS/stopped.verdict" ;;
        # The others may go on without this node. Only the first one is needed to create a job.
        1 | 2 | 3 | 77)
            touch "$VERDICTS/exit-$code"
            if [ "$SLURM_NODEID" = 0 ] && ! grep -qs '"job": "' "$summary"; then
                touch "$VERDICTS/refused.verdict"
            fi
            ;;
        # A member that left was drained or preempted, and stays away. Otherwise it has yet to join.
        75)
            grep -qs '"job": "' "$summary" || { sleep 5; continue; }
            touch "$VERDICTS/left"
            ;;
        126 | 127) touch "$VERDICTS/exit-2" ;;
        *) sleep 5; continue ;;
        esac
        break
    done
    [ -z "$signalled" ] || touch "$VERDICTS/signalled"
    return "$code"
}
export -f task requeue_if_orphaned

# Slurm signals this script when it cancels or requeues the job itself. Wait for the save then.
trap ended_by_slurm=1 TERM
# A step does not inherit --no-kill.
srun --no-kill --wait=0 --kill-on-bad-exit=0 --export=ALL bash -c 'task "$@"' task \
    "$@" --dump-folder "$folder" --min-nodes "$min_nodes"

has() { [ -e "$VERDICTS/$1" ]; }
if has finished.verdict || has stopped.verdict; then
    exit 0
elif [ -n "$ended_by_slurm" ]; then
    exit 143
elif ! has signalled; then
    has exit-2 && exit 2
    has exit-3 && exit 3
    # After preemption notices, all members have left without a signal from Slurm.
    if has exit-1 || ! has left; then
        echo >>"$VERDICTS/../failures"
        [ "$(wc -l <"$VERDICTS/../failures")" -lt "$max_failures" ] || exit 1
    fi
fi
scontrol requeue "$SLURM_JOB_ID"
