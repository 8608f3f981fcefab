#!/bin/bash
# Trains on four nodes, and goes on when some of them are lost:
#   sbatch examples/multinode.slurm job.toml
# Checkpoints and stores lie below the folder of submission, which all nodes see.
#SBATCH --job-name=elastic
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --time=24:00:00
# A lost node ends neither the job nor the other tasks.
#SBATCH --no-kill
# Two minutes before the time is over, all leave together: they save and stop.
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append

config=${1:?sbatch examples/multinode.slurm CONFIG}
folder=$SLURM_SUBMIT_DIR/outputs/${SLURM_JOB_NAME}
mkdir -p "$folder"

# What nodes prove to each other; the same when the job is started again.
if [ ! -s "$folder/token" ]; then
    (umask 077 && head -c 24 /dev/urandom | base64 >"$folder/token")
fi
ELASTIC_TOKEN=$(cat "$folder/token")
export ELASTIC_TOKEN

# Marks a command that the first node refused: the others must not wait for that node forever.
export REFUSED=$folder/refused
rm -f "$REFUSED"

# Where the others are, each task reads from Slurm's variables. One that left early, was
# fenced or was killed (75, 76, 137) comes back, unless the time is over.
srun --kill-on-bad-exit=0 bash -c '
    trap "over=1" TERM
    while true; do
        elastic run "$@"
        code=$?
        [ "$code.$SLURM_NODEID" != 2.0 ] || touch "$REFUSED"
        [ ! -e "$REFUSED" ] || exit 2
        case $code in 75 | 76 | 137) [ "$over" ] || { sleep 5; continue; } ;; esac
        exit $code
    done' elastic "$config" --job.dump_folder "$folder" --min-nodes 2
code=$?

# 1: a restart may help; the others: it saved and stopped because the time was over.
case $code in
    1 | 75 | 130 | 143) scontrol requeue "$SLURM_JOB_ID" ;;
esac
exit $code
