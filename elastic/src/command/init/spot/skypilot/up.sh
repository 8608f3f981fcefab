#!/bin/bash
# Launches all nodes. Arguments go to `sky jobs launch`.
set -e
export AWS_REGION=@@region@@
@@pack@@
if [ -s job-ids ]; then
    echo "the fleet has been launched: run down.sh first" >&2
    exit 2
fi
@@credentials@@
# It exits with 4 if there is no job yet.
answer=$(elastic resume --checkpoint-folder @@checkpoints@@ 2>&1) || [ $? = 4 ] ||
    { echo "$answer" >&2; exit 1; }
export ELASTIC_TOKEN=${ELASTIC_TOKEN:-$(od -An -N20 -tx1 /dev/urandom | tr -d ' \n')}
# With --num-jobs, the nodes would share one upload, which the first to end deletes.
for _ in {1..@@max_nodes@@}; do
    sky jobs launch task.yaml --yes --output id \
        --env "UPLOAD=$upload" --secret ELASTIC_TOKEN "${secrets[@]/#/--secret=}" "$@" >>job-ids
done
