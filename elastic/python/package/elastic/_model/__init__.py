"""The weights and the training state of a model and its optimizers. Start with `state`."""
