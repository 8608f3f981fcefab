#!/bin/bash
# Saves the job, and cancels its nodes. The bucket and SkyPilot's jobs controller remain.
set -e
export AWS_REGION=@@region@@
cd -- "$(dirname -- "$0")"
active_nodes() {
    queue=$(sky jobs queue --refresh --skip-finished --all --output json) || return
    grep -F @@name@@ <<<"$queue" || true
}
@@save@@
[ -s job-ids ] || { echo 'job-ids lists no nodes: check `sky jobs queue`' >&2; exit 1; }
sky jobs cancel --yes $(cat job-ids)
rm job-ids
