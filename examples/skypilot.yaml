# One spot node of a job whose nodes share only a bucket. SkyPilot replaces a whole multi-node
# cluster when one of its nodes is preempted, so launch each node as a managed job of its own:
#   export ELASTIC_TOKEN=$(openssl rand -hex 20)
#   for n in 1 2 3 4; do
#       sky jobs launch -dy -n elastic-$n --secret ELASTIC_TOKEN examples/skypilot.yaml
#   done
# Set the image and the URLs first. The nodes must reach each other, so they need
# one zone and one security group. With --num-nodes 4, a single job resumes from the bucket after a
# preemption.
name: elastic

resources:
  # With only a region, each node could get another zone, and clouds bill the traffic between zones.
  infra: aws/us-east-1/us-east-1a
  accelerators: H100:8
  use_spot: true
  # EFA also needs a plugin in the image: see docs/reference/clusters.md#rdma.
  # network_tier: best
  job_recovery:
    max_restarts_on_errors: 0
    # The machine is unfit. SkyPilot rents another one for these codes without any limit, so `run`
    # retries the others itself.
    recover_on_exit_codes: [77]

file_mounts:
  ~/job.toml: ./job.toml

envs:
  IMAGE: registry.example.com/elastic
  CHECKPOINTS: s3://my-bucket/my-run
  DATASET: s3://my-bucket/my-data
  AWS_REGION: us-east-1

secrets:
  ELASTIC_TOKEN: null

setup: |
  docker pull "$IMAGE"

run: |
  rdma=
  if [ -d /dev/infiniband ]; then rdma="--device /dev/infiniband --ulimit memlock=-1"; fi
  code=0
  docker run --rm --gpus all --network host --ipc host --cap-add SYS_NICE $rdma \
    --env ELASTIC_TOKEN --env AWS_REGION --volume ~/job.toml:/job.toml:ro "$IMAGE" \
    run /job.toml --restart --nodes 3:4 \
    --checkpoint.folder "$CHECKPOINTS" --training.dataset_path "$DATASET" \
    --elastic.device cuda --training.mixed_precision_reduce bfloat16 \
    --elastic.preemption_notice aws || code=$?
  # This outlasts a preemption notice, so that SkyPilot sees a lost machine and not a failed task.
  if [ "$code" = 75 ]; then sleep 300; fi
  exit "$code"
