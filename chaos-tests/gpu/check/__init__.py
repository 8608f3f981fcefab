"""Checks and times elastic on a machine with one GPU. `__main__.py` is the entry point."""
