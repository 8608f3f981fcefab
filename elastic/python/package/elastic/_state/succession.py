"""Passes variables that only the main rank changes in a loop body to the next main rank."""

import zlib

from .._base.wire import decode, encode
from .._model.large import LARGE
from .entries import Entry
from .reports import Reason
from .tracker import Tracker


class Succession:
    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        # Once the ranks have changed different variables, the main rank reports after every body.
        self.is_reporting = False
        # Whether the main rank has reported the latest body. Otherwise it may have died in it.
        self.has_report = False

    def summary(self, is_main: bool) -> int:
        """A checksum of the changed paths. If the ranks' differ, the main rank sends a `report`."""
        paths = sorted(map(repr, self.tracker.recent)), self.tracker.weights.recent()
        return zlib.crc32(repr([paths, is_main and self.is_reporting]).encode())

    def report(self) -> bytes:
        return encode(self.tracker.recent)

    def receive(self, report: bytes) -> None:
        tracker = self.tracker
        self.is_reporting = True
        self.has_report = True
        for path, entry in sorted(decode(report).items(), key=lambda item: len(item[0])):
            if path not in tracker.recent and Entry(*entry).into != LARGE:
                tracker.forget(path, keeps_prefix=True)
                tracker.saved[path] = Entry(*entry)
                tracker.inherited.add(path)

    def become_main(self) -> None:
        tracker = self.tracker
        if not tracker.inherited:
            return
        tracker.restored.read_stale()
        tracker.record()
        tracker.apply(tracker.inherited)
        tracker.note_restored(tracker.inherited)
        for path in () if self.has_report else sorted(tracker.inherited, key=repr):
            tracker.reports.add(Reason.MAIN_LOST, tracker.walk, path)
        tracker.inherited = set()
