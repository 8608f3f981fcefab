"""TRL's trainers that generate their own samples, such as `GRPOTrainer`.

In a rollout, every rank runs the trainer's `_prepare_inputs` on the whole generation batch, and the
ranks divide only its costly calls (`parts`). A step trains on the resulting micro-batches (`step`).
"""
