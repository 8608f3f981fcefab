"""The step time of the GRPO example in one process, with `elastic.hf` and with the stock trainer.

Usage: python rollouts.py. All completions get the same length, so that both do the same work.
"""

from pathlib import Path

from turns import compare, edited

EXAMPLE = Path(__file__).parents[3] / "examples/python/grpo.py"
COMMON = {"max_steps=10": 'max_steps=100, generation_kwargs={"min_new_tokens": 12}'}
VARIANTS = {
    "stock": {
        "import elastic": "",
        "elastic.device().type": '"cpu"',
        "elastic.hf(GRPOTrainer, rollout_batches=3, save_frozen_weights=False)": "GRPOTrainer",
    },
    "elastic.hf": {"rollout_batches=3": "rollout_batches=1"},
}

if __name__ == "__main__":
    source = edited(EXAMPLE.read_text(), COMMON)
    sources = {name: edited(source, changes) for name, changes in VARIANTS.items()}
    compare(sources, steps=12, clock="perf_counter")
