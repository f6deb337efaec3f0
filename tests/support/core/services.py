"""Runs tasks without a node, for tests of the runner and of steps that need no stored records."""

from __future__ import annotations

from kvnode.core.base.batch import WriteBatch
from kvnode.core.base.local_store import LocalStore
from kvnode.core.base.request_ids import RequestIdAllocator
from kvnode.core.messages.events import Instant, Outbox
from kvnode.core.tasks.runner import Runner, TaskGroup
from kvnode.core.tasks.steps import Tick
from tests.support.fakes.spaces import Spaces
from tests.unit.core.builders import NOW, WALL_MS


class TaskRig:
    """A runner on a store in memory. Time passes only in `advance`."""

    def __init__(self, job=None) -> None:
        self.spaces, self.batch = Spaces(), WriteBatch()
        store = LocalStore(self.spaces.page, lambda: self.batch)
        self.runner = Runner(RequestIdAllocator(0), store)
        self.group = TaskGroup(self.runner, job)
        self.now, self.turns = NOW, 0
        self.flags: dict[str, bool] = {}
        """The fields of each turn's `Tick` that differ from their defaults."""
        self.sent: list[tuple[int, object]] = []
        """Every message that the tasks have sent, with its receiver."""
        self.results: dict[object, object] = {}
        """The return values of the tasks that have ended, by their names."""

    def start(self, steps, name=None) -> None:
        """Start a task, and run it until it waits."""
        self.add(steps, name)
        self.run()

    def add(self, steps, name=None) -> None:
        """Add a task, which begins in the next turn."""

        def recorded():
            self.results[name] = yield from steps

        self.group.start(name, recorded())

    def turn(self, *events) -> Outbox:
        """Run one turn with these `Resume` events, and write its batch."""
        out, self.turns = Outbox(), self.turns + 1
        self.runner.tick = Tick(self.now, WALL_MS + (self.now - NOW) // 1_000, out, **self.flags)
        for event in events:
            self.runner.on_resume(event)
        self.runner.run()
        self.spaces.apply(self.batch.changes, self.batch.ranges)
        self.batch = WriteBatch()
        for box in (out.peers, out.held_peers):
            self.sent += [(node, each) for node, messages in box.items() for each in messages]
        return out

    def run(self) -> None:
        """Run turns until all tasks wait for a timer, a response or a condition."""
        events = self.turn().resumes
        while events:
            events = self.turn(*events).resumes

    def respond(self, sender: int, response) -> None:
        """Deliver a response, and run the tasks."""
        self.runner.on_response(sender, response)
        self.run()

    def advance(self, microseconds: int) -> None:
        """Let time pass. Every timer fires when it is due."""
        end = self.now + microseconds
        while self.runner.due_at <= end:
            self.now = Instant(max(self.now, self.runner.due_at))
            self.run()
        self.now = Instant(end)
