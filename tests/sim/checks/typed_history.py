"""The Redis commands that a run has sent, with their replies, and their order in real time."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Any

from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import NodeNumber
from kvnode.core.replica.hints import split_hint_key
from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.versions.record import DamagedRecord, metadata_of, verify
from tests.sim.checks.excuses import Excuse, Granted
from tests.sim.checks.history import NOT_APPLIED, OK, UNCERTAIN, Level
from tests.sim.checks.story import Broken
from tests.sim.world.keys import storage_key
from tests.sim.world.redis_front import ConnectionLost

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

_ROUNDING_US = 2_000
"""Timestamps count milliseconds, and a delete covers the whole of its millisecond."""


@dataclass(slots=True, eq=False)
class Command:
    """One Redis command, as its client knows it."""

    words: list[str]
    node: NodeNumber
    began_us: int
    agreed_us: int
    """When the key's replicas were last seen to be equal and without hints, as of the command."""
    ended_us: float = inf
    stamped_us: float = inf
    """When the command had its timestamp at the latest, if a script knows that before its end."""
    renews: bool = False
    """Whether it is a write that replaces its key's TTL."""
    reply: Any = None
    outcome: str | None = None

    @property
    def name(self) -> str:
        """The command's name."""
        return self.words[0]

    @property
    def key(self) -> str:
        """The command's first key."""
        return self.words[1]

    @property
    def may_apply(self) -> bool:
        """Whether the command may have taken effect, or may still do so."""
        return self.outcome != NOT_APPLIED

    def end(self, reply: Any, now_us: int) -> None:
        """Record the reply."""
        self.reply, self.ended_us, self.outcome = as_text(reply), now_us, OK
        if isinstance(reply, Exception):
            is_open = isinstance(reply, ConnectionLost) or str(reply).startswith("UNCERTAIN")
            self.outcome = UNCERTAIN if is_open else NOT_APPLIED

    def __str__(self) -> str:
        times = f"{self.began_us / 1e6:.3f}-{self.ended_us / 1e6:.3f} s"
        return f"{' '.join(self.words)} (node {self.node}, {times}: {self.reply!r:.150})"


@dataclass(slots=True)
class TypedHistory:
    """Everything that clients have done to one key."""

    world: Cluster
    key: str
    commands: list[Command] = field(default_factory=list)
    name: StorageKey = field(init=False)
    """The storage key of the header, with which those of the members begin."""
    agreed_us: int = -1

    def __post_init__(self) -> None:
        self.name = storage_key(DEFAULT_KEYSPACE, self.key.encode())

    def named(self, *names: str) -> list[Command]:
        """Return the commands with these names that may have taken effect."""
        return [each for each in self.commands if each.name in names and each.may_apply]

    def records(self, node: NodeNumber) -> dict[StorageKey, bytes]:
        """Return the header and the members that are on a node's disk."""
        stored = self.world.hosts[node].engine.spaces.families[Family.RECORDS]
        return {StorageKey(key): data for key, data in stored.items() if key.startswith(self.name)}

    def note_agreement(self) -> None:
        """Record the time if all replicas know everything that any node knows of the key."""
        world = self.world
        if self.agreed_us <= max(world.watch.started_us, world.watch.damaged_us):
            self.agreed_us = -1  # A replica may have lost what it knew.
        hints = (host.engine.spaces.families[Family.HINTS] for host in world.hosts.values())
        if any(split_hint_key(name)[1].startswith(self.name) for held in hints for name in held):
            return
        holders = (node for node in world.hosts if self.records(node))
        first, *others = map(self.records, dict.fromkeys((*world.owners(self.name), *holders)))
        if all(_is_same(first, other) for other in others):
            self.agreed_us = world.now_us

    def slack_us(self, granted: Granted) -> int:
        """Return by how much the order of two timestamps can differ from that of real time."""
        watch = self.world.watch
        skew_ms = watch.ahead_ms + watch.lag_ms if Excuse.TYPED_CLOCK_SKEW in granted else 0
        return _ROUNDING_US + 1_000 * skew_ms

    def precedes(self, first: Command, second: Command, granted: Granted) -> bool:
        """Return whether all timestamps of one command are below those of another."""
        return min(first.ended_us, first.stamped_us) + self.slack_us(granted) < second.began_us

    def is_settled(self, write: Command, later: Command, granted: Granted) -> bool:
        """Return whether every replica had an acknowledged write when a later command began."""
        return (
            write.outcome == OK
            and write.ended_us <= later.agreed_us
            and not self.world.watch.may_be_lost_since(self.name, write.began_us, granted)
            and not self._may_use_fallback(later, granted)
        )

    def must_see(self, write: Command, read: Command, granted: Granted) -> bool:
        """Return whether a read must reflect a write."""
        return self.is_settled(write, read, granted) or (
            write.outcome == OK
            and write.ended_us <= read.began_us
            and self.world.watch.levels.sees(self.name, self._level(read), self._level(write))
            and not self._may_be_missed(write, granted, read)
            and not self._may_use_fallback(read, granted)
        )

    def may_be_stale(self, write: Command, granted: Granted) -> bool:
        """Return whether any read of this key may have missed a write after its acknowledgement."""
        if self.world.watch.levels.has_local_calls(self.name):
            return True
        return self._may_be_missed(write, granted) or self._may_use_fallback(write, granted)

    def _level(self, command: Command) -> Level:
        return Level("", self.world.regions.get(command.node, ""))

    def _may_be_missed(self, write: Command, granted: Granted, read: Command | None = None) -> bool:
        world = self.world
        is_small = any(r + w <= n for n, r, w, _ in world.numbers_of(self.name))
        is_hinted = any(key.startswith(self.name) for key in world.watch.hinted)
        if is_hinted and read is not None:
            times = write.began_us, write.ended_us
            is_hinted = world.watch.contact.may_hide(times, read.began_us, read.ended_us)
        return (
            world.watch.may_be_lost_since(self.name, write.began_us, granted)
            or (Excuse.SMALL_QUORUMS in granted and is_small)
            or (Excuse.SLOPPY_STALE_READ in granted and is_hinted)
        )

    def _may_use_fallback(self, read: Command, granted: Granted) -> bool:
        """Return whether a fallback node may have counted towards a command's read quorum."""
        read_us = self.world.watch.fallback_read_us.get(self.name, -1)
        return (
            Excuse.SLOPPY_STALE_READ in granted
            and read_us >= read.began_us
            and self.world.watch.contact.was_lost(read.began_us, read.ended_us)
        )

    def fail(self, invariant: str, message: str) -> None:
        """Report a broken invariant, with the key's commands and the changes of its records."""
        world = self.world
        commands = "\n".join(map(str, self.commands))
        story = world.stories.describe(self.name, world.owners(self.name))
        text = f"seed {world.seed}: {message}\ncommands:\n{commands}\nstory of {self.key}:\n{story}"
        raise Broken(invariant, text)


def _is_same(left: dict[StorageKey, bytes], right: dict[StorageKey, bytes]) -> bool:
    if left == right:
        return True
    try:
        return left.keys() == right.keys() and all(
            _metadata(key, data) == _metadata(key, right[key]) for key, data in left.items()
        )
    except DamagedRecord:
        return False


def _metadata(key: StorageKey, data: bytes) -> bytes:
    verify(key, data)
    return metadata_of(data)


def as_text(reply: Any) -> Any:
    """Return a reply with its byte strings decoded."""
    if isinstance(reply, list):
        return [as_text(each) for each in reply]
    return reply.decode(errors="replace") if isinstance(reply, bytes) else reply
