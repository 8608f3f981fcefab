"""The replica whose model is divided among the ranks. Start with `sharded`."""
