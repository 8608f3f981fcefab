"""Micro-batches of datasets, data loaders and streams. Start with `batches`."""
