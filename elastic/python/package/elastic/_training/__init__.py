"""The script as Rust trains it, and the replica that holds a whole model. Start with `script`."""
