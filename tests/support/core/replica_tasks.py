"""Runs a single background service on a replica and its store, without the rest of a node."""

from __future__ import annotations

from kvnode.core.base.batch import Family
from kvnode.core.base.local_store import LocalStore
from kvnode.core.messages.events import Outbox
from kvnode.core.tasks.runner import Runner
from kvnode.core.tasks.steps import Tick
from tests.support.fakes.faulty_engine import FaultyEngine
from tests.unit.core.builders import NOW, WALL_MS


class ReplicaTaskRig:
    """A runner whose turns are those of a replica. The wall clock moves only if a test sets it."""

    def __init__(self, replica, engine=None):
        self.replica, self.engine = replica, engine or FaultyEngine()
        self.runner = Runner(replica.request_ids, LocalStore(self._scan, lambda: replica.batch))
        self.now, self.wall_ms = NOW, WALL_MS
        self.flags = {}
        """The fields of each turn's `Tick` that differ from their defaults."""
        self.resumes = []
        """The events that the next turn handles."""
        self.scans = []
        """The first key of every scan so far."""
        self.fetched = 0
        """The number of records that the tasks have fetched."""

    def begin(self, *keys):
        """Begin a turn of the replica that has read these records."""
        found = self.engine.multi_get(Family.RECORDS, keys)
        self.replica.begin(dict(zip(keys, found, strict=True)), frozenset(), self.wall_ms)

    def end(self):
        """End a turn of the replica, and write its batch."""
        self.engine.write(self.replica.end())

    def turn(self, *keys, first=lambda: None) -> Outbox:
        """Run one turn, in which `first` can change the records of `keys` before the tasks run."""
        out, events, self.resumes = Outbox(), self.resumes, []
        wanted = [key for event in events for key in event.keys]
        self.fetched += len(wanted)
        self.begin(*keys, *wanted)
        first()
        self.runner.tick = Tick(self.now, self.wall_ms, out, **self.flags)
        for event in events:
            self.runner.on_resume(event)
        self.runner.run()
        self.end()
        self.resumes += out.resumes
        return out

    def run(self, microseconds=0):
        """Run the turns that are due within this time. `now` is left at the last of them."""
        end = self.now + microseconds
        self.turn()
        while self.resumes or self.runner.due_at <= end:
            if not self.resumes:
                self.now = max(self.now, self.runner.due_at)
            self.turn()

    def _scan(self, family, start, *arguments, **options):
        self.scans.append(start)
        return self.engine.scan(family, start, *arguments, **options)
