"""Collects transformers' warnings about slow kernels, which would reach only a worker's log."""

import logging
import re

SLOW = re.compile(r"much slower|fast path is not available")


class SlowKernels(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        # transformers gives each warning once.
        if SLOW.search(str(record.msg)) and len(self.messages) < 10:
            self.messages.append(record.getMessage())
