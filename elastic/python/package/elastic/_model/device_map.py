"""Undoes a `device_map` that has spread the trained model over several devices.

Accelerate's hooks would send each layer's inputs to where that layer was loaded.
"""

from torch import nn

# The values of `device_map` that let the library choose the devices.
STRATEGIES = ("auto", "balanced", "balanced_low_0", "sequential")


def remove_device_map(model: nn.Module) -> None:
    """Removes the hooks. Offloaded weights return to the CPU, and the others do not move."""
    for module in list(model.modules()):
        places = set(vars(module).get("hf_device_map", {}).values())
        if "disk" in places:
            raise ValueError(
                "device_map has offloaded weights to disk, where they cannot be trained: load the "
                "model without device_map, and it is sharded from its memory-mapped files"
            )
        if len(places) > 1:
            from accelerate.hooks import remove_hook_from_module

            remove_hook_from_module(module, recurse=True)
            del module.hf_device_map
            if "cpu" in places and hasattr(module, "tie_weights"):
                # Each offloaded weight has become a new parameter.
                module.tie_weights()  # type: ignore[operator]
