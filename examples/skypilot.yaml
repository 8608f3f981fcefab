# One spot node of a job whose nodes share only a bucket. SkyPilot replaces a whole multi-node
# cluster when one of its nodes is preempted, so launch each node as a managed job of its own:
#   export ELASTIC_TOKEN=$(openssl rand -hex 20)
#   for n in 1 2 3 4; do
#       sky jobs launch -dy -n elastic-$n --secret ELASTIC_TOKEN examples/skypilot.yaml
#   done
# Set the image and the URLs first. The nodes must reach each other, so they need one region and
# one security group. With --num-nodes 4, a single job resumes from the bucket after a preemption.
name: elastic

resources:
  infra: aws/us-east-1
  accelerators: H100:8
  use_spot: true
  job_recovery:
    max_restarts_on_errors: 0
    # A failure, or the node left or was fenced.
    recover_on_exit_codes: [1, 75, 76, 137]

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
  docker run --rm --gpus all --network host --ipc host --env ELASTIC_TOKEN --env AWS_REGION \
    --volume ~/job.toml:/job.toml:ro "$IMAGE" \
    run /job.toml --nodes 3:4 --nproc-per-node "$SKYPILOT_NUM_GPUS_PER_NODE" \
    --checkpoint.folder "$CHECKPOINTS" --training.dataset_path "$DATASET" \
    --elastic.preemption_notice aws
