"""The stage for Redis commands on typed keys."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import NodeNumber
from kvnode.core.ring.topology import Keyspace
from kvnode.core.settings import Limits
from kvnode.core.typed_keys import MemberKey
from kvnode.runtime.clients.requests import Request, Write
from tests.sim.checks import healing
from tests.sim.checks.history import OK
from tests.sim.checks.typed_history import Command
from tests.sim.scenarios.stage import Stage
from tests.sim.workloads import knobs
from tests.sim.workloads.typed_plans import SHORT_KNOBS, SHORT_LIMITS
from tests.sim.workloads.typed_workloads import TypedWorkloads
from tests.sim.world.cluster import Cluster
from tests.sim.world.event_loop import virtual_system
from tests.sim.world.keys import storage_key

KEY = "&key"
NAME = storage_key("default", KEY.encode())
CLEANUP_S = 12
"""Long enough for a key that was just deleted to be swept and reaped, if nothing prevents that."""


@contextmanager
def staging() -> Iterator[None]:
    """Set up the short times and the virtual system for a `TypedStage`. The scrub runs once."""
    short = {name: value for name, value in SHORT_KNOBS.items() if name != "core PASS_US"}
    with knobs.tuned(short), virtual_system():
        yield


def is_member_write(request: Request) -> bool:
    """Return whether a request stores or removes a member."""
    return type(request) is Write and type(request.key) is MemberKey


def is_header_write(request: Request) -> bool:
    """Return whether a request changes a key's own record."""
    return type(request) is Write and not request.collection


class TypedStage(Stage):
    """A cluster with a sloppy keyspace. `nodes` begins with the three replicas of `KEY`.

    Commands are not isolated by default, so a history can overlap them as a lost latch would.
    """

    def __init__(
        self, *, nodes: int = 3, isolates: bool = False, n: int = 3, r: int = 2, w: int = 2,
        **limits: int,
    ) -> None:  # fmt: skip
        settings = Limits(**SHORT_LIMITS | {"settle_after_ms": 1_000} | limits)
        keyspace = Keyspace(name="default", sloppy=True, isolate_commands=isolates, n=n, r=r, w=w)
        super().__init__(Cluster(1, nodes=nodes, keyspace=keyspace, limits=settings), NAME)
        self.world.serve_redis()
        self.workloads = TypedWorkloads(self.world)
        self.run(0.3)

    def begin(self, node: NodeNumber, line: str) -> Command:
        """Send a command without waiting for its reply."""
        return self.workloads.send(node, line)[0]

    def attempt(self, node: NodeNumber, line: str) -> Command:
        """Run a command that may fail."""
        command = self.begin(node, line)
        self.until(lambda: command.outcome is not None)
        self.run(0.05)
        return command

    def call(self, node: NodeNumber, line: str) -> Any:
        """Run a command that must succeed, and return its reply."""
        command = self.attempt(node, line)
        assert command.outcome == OK, f"the history went otherwise: {command}"
        return command.reply

    def delay(
        self, node: NodeNumber, select: Callable[[Request], bool]
    ) -> list[Callable[[], None]]:
        """Keep back the next step of a command or sweep on a node that has a selected request.

        Returns:
            A list that receives the function which lets the step go on.
        """
        host, held = self.world.hosts[node], list[Callable[[], None]]()
        driver = host.redis.service._driver
        enqueue = driver._enqueue

        def hold(run: Any, requests: list[Request], caller: Any) -> None:
            if held or not any(map(select, requests)):
                enqueue(run, requests, caller)
            else:
                held.append(partial(host.soon, partial(enqueue, run, requests, caller)))

        driver._enqueue = hold
        return held

    def overlap_expiry(self, renewal: tuple[int, str], later: tuple[int, str]) -> None:
        """Begin a command, and keep back its write of `KEY` until another has met the expiry."""
        held = self.delay(renewal[0], is_header_write)
        commands = [self.begin(*renewal)]
        self.until(lambda: held)
        self.run(0.4)
        commands.append(self.begin(*later))
        self.run(0.1)
        held[0]()
        self.until(lambda: all(each.outcome for each in commands))
        assert [each.outcome for each in commands] == [OK, OK], [*map(str, commands)]

    def records(self, node: NodeNumber) -> dict[StorageKey, bytes]:
        """Return the header and the members of `KEY` that a node stores."""
        return self.workloads.histories[KEY].records(node)

    def is_closed(self, node: NodeNumber, key: str = KEY) -> bool:
        """Return whether the cleanup job has turned a node's header of a key into a tombstone."""
        record = self.world.watch.cleanup.record(node, storage_key("default", key.encode()))
        return all(each.is_tombstone for each in record.versions)

    def check(self) -> None:
        """Heal the cluster, and check its keys as at the end of a random plan."""
        self.heal()
        healing.end_well(self.world, ())
        self.workloads.check_healed()
