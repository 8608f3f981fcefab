"""Kernel choices for scripts on GPUs. They change a job's bits, so the job records them."""
