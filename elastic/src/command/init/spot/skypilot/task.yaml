# One node. SkyPilot replaces a whole cluster when one of its nodes is preempted, so up.sh launches
# each node as a managed job of its own.
name: @@name@@
resources:
  infra: @@cloud@@/@@region@@/@@zone@@
  instance_type: "@@instance_type@@"
  use_spot: true
  disk_size: 500
  # This replaces an unfit machine. recover_on_exit_codes would do so without a limit.
  job_recovery: { max_restarts_on_errors: 2 }
file_mounts: @@mounts@@
envs: { AWS_REGION: @@region@@, UPLOAD: null }
setup: |
  set -e
  mkdir -p ~/node/job
  cd ~/node
  cp ~/upload/* .
  tar --extract --touch --file job.tar --directory job
  ~/.local/bin/uv venv --seed --allow-existing --python 3.12 venv
  # Triton compiles a C module for Python. A script that never calls Triton can do without.
  include=$(venv/bin/python -c 'import sysconfig; print(sysconfig.get_path("include"))')
  if @@uses_triton@@ && ! { command -v gcc && ls "$include/Python.h"; }; then
    { sudo apt-get update && sudo apt-get install -y gcc python3-dev; } || true
  fi
  # The engine compiles a library if the wheel has none for this torch.
  if @@uses_engine@@ && ! command -v c++; then
    { sudo apt-get update && sudo apt-get install -y g++; } || true
  fi
run: |
  cd ~/node
  # These describe a cluster of one node.
  unset SKYPILOT_NUM_NODES SKYPILOT_NODE_IPS SKYPILOT_NODE_RANK
  code=0
  bash run.sh || code=$?
  # What a library prints in a worker is only in that worker's log.
  logs=~/bucket/@@logs@@
  mkdir -p "$logs" && (cd outputs/nodes && cp --parents */*.log */events.jsonl "$logs") || true
  # This outlasts a preemption notice, so that SkyPilot sees a lost machine and not a failed task.
  if [ $code = 75 ]; then sleep 300; fi
  # SkyPilot must not restart a job that was stopped.
  if [ $code = 130 ]; then exit 0; fi
  [ $code = 0 ] || exit $code
  output=~/bucket/@@output@@
  mkdir -p "$output" && cp -r job/. "$output"
