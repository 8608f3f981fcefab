#!/bin/bash
# Saves the job, and cancels its nodes. The bucket and SkyPilot's jobs controller remain.
set -e
export AWS_REGION=@@region@@
cd -- "$(dirname -- "$0")"
hash elastic
elastic stop --wait --hold --checkpoint-folder @@checkpoints@@ || echo "removing the fleet anyway"
[ -s job-ids ] || { echo 'job-ids lists no nodes: check `sky jobs queue`' >&2; exit 1; }
sky jobs cancel --yes $(cat job-ids)
rm job-ids
