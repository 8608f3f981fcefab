#!/usr/bin/env bash
# Over 1,000 faults in one sharded job, each as soon as the job has recovered from the last.
#
#   chaos_campaign.sh ELASTIC [ARGUMENT...]
set -euo pipefail

faults=kill-leader,kill-all,partition,partition-in,partition-out,damage-shard,flip-gradient
faults+=,pause,delay,add-node,storage-full@saving,storage-error@saving,kill-node@saving
faults+=,kill-worker@resharding,kill-worker@voting,kill-worker@applying
# Faults with a quick recovery are drawn more often.
for _ in {1..6}; do faults+=,kill-node,preempt,delay,slow,slow; done
for _ in {1..24}; do faults+=,kill-worker; done

exec "$1" chaos --nodes 4 --faults "$faults" --every 1ms --count 1050 --timeout 3m \
    --reference-nodes 1 --parallelism.sharding FULL_SHARD \
    --model.dim 16 --model.hidden_dim 32 --model.n_layers 1 --model.n_heads 2 --model.n_kv_heads 2 \
    --training.seq_len 8 --training.local_batch_size 1 --training.global_batch_size 4 \
    --training.steps 1000000 --checkpoint.interval 10 --checkpoint.keep_latest_k 3 \
    --elastic.sdc_check_interval 10 --elastic.failure_budget_ms 600 "${@:2}"
