"""Inspects the script's frames, source and objects, and emulates the processes that it expects."""
