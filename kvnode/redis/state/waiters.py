"""Keeps the blocked commands of one node, and wakes them when a key gets a member on any node.

Every push and every ZADD announces its key, and usually nobody waits for it. An announcement is
therefore sent only to the nodes that have recently declared their *interest* in the key. A node
also remembers its latest announcements, for an interest that arrives just after one of them.

Invariants:
- An announcement wakes only the first command that would take the member. That command wakes the
  next one when it leaves, so one item costs two attempts however many commands wait.
- Notices only save time. If one is lost, the first waiter's next regular attempt finds the member.
- Notices contain only a hash of the key, and no command can send or receive one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from hashlib import blake2b
from typing import Final, Protocol

from kvnode.core.node import Node
from kvnode.redis.cluster.neighbours import Neighbours
from kvnode.redis.procedures.steps import Steps, wait

INTEREST_MS = 3_000
"""A node renews its interest in a key after half of this time. Its peers keep it at least so long.
"""
TOPICS_MAX = 65_536
"""The most keys for which a node records interests or announcements in one such period."""
_TOPIC_BYTES = 16
_INTEREST: Final = b"i"
_WAKE: Final = b"w"


class Host(Protocol):
    """The parts of kvnode.redis.state.session.Host that notices need."""

    node: Node
    neighbours: Neighbours

    @property
    def wall_ms(self) -> Callable[[], int]:
        """Returns the wall-clock time."""


def topic_of(keyspace: str, key: bytes) -> bytes:
    """Return the name of a key in notices."""
    return blake2b(b"%b\0%b" % (keyspace.encode(), key), digest_size=_TOPIC_BYTES).digest()


class Waiter:
    """A command that waits for any of several keys."""

    def __init__(self, topics: Iterable[bytes], *, takes: bool) -> None:
        self.topics = tuple(dict.fromkeys(topics))
        self.takes = takes
        """Whether the command removes what it finds, so that it has to wait for its turn."""
        self.is_woken = False
        """Whether a key may have got a member since the command's last attempt began."""
        self.is_blocked = False
        """Whether the first attempt has found nothing."""
        self.unblocked_with: bytes | None = None
        """The reason that CLIENT UNBLOCK has given: TIMEOUT or ERROR."""
        self._event: asyncio.Event | None = None

    def wake(self) -> None:
        """Make the command try again."""
        self.is_woken = True
        self.interrupt()

    def interrupt(self) -> None:
        """End the current pause, so that the command checks whether it should go on waiting."""
        if self._event is not None:
            self._event.set()

    def pause(self, seconds: float) -> Steps[None]:
        """Wait until the command is woken or interrupted, but at most for `seconds`."""
        self._event = asyncio.Event()
        return wait(_until_set(self._event, seconds))


async def _until_set(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


class _Recent:
    """For each topic, some nodes. An entry lasts between one and two periods of `INTEREST_MS`."""

    def __init__(self) -> None:
        self._current: dict[bytes, tuple[int, ...]] = {}
        self._previous: dict[bytes, tuple[int, ...]] = {}
        self._period = 0

    def add(self, topic: bytes, node: int, now_ms: int) -> None:
        self._age(now_ms)
        nodes = self._current.get(topic, ())
        if node not in nodes and len(self._current) < TOPICS_MAX:
            self._current[topic] = (*nodes, node)

    def get(self, topic: bytes, now_ms: int) -> tuple[int, ...]:
        """Return a topic's nodes. A node can occur twice."""
        self._age(now_ms)
        return self._current.get(topic, ()) + self._previous.get(topic, ())

    def _age(self, now_ms: int) -> None:
        if (period := now_ms // INTEREST_MS) != self._period:
            self._previous = self._current if period == self._period + 1 else {}
            self._current, self._period = {}, period


class Waiters:
    """The commands that wait on one node, and the keys that other nodes wait for."""

    def __init__(self) -> None:
        # Dictionaries without values serve as ordered sets.
        self._all: dict[Waiter, None] = {}
        self._takers: dict[bytes, dict[Waiter, None]] = {}
        self._readers: dict[bytes, dict[Waiter, None]] = {}
        self._interests, self._announced = _Recent(), _Recent()
        self._declared: dict[bytes, None] = {}
        """The topics in which this node has declared its interest during `_declared_in`."""
        self._declared_in = 0

    @property
    def blocked(self) -> int:
        """The number of commands whose first attempt has found nothing."""
        return sum(waiter.is_blocked for waiter in self._all)

    def add(self, waiter: Waiter) -> None:
        """Put a command at the end of the queues of its keys."""
        self._all[waiter] = None
        queues = self._takers if waiter.takes else self._readers
        for topic in waiter.topics:
            queues.setdefault(topic, {})[waiter] = None

    def remove(self, waiter: Waiter, *, wakes_next: bool) -> None:
        """Take a command out of its queues. Set `wakes_next` if a key may still have members."""
        del self._all[waiter]
        queues = self._takers if waiter.takes else self._readers
        for topic in waiter.topics:
            was_first = next(iter(queue := queues[topic])) is waiter
            del queue[waiter]
            if not queue:
                del queues[topic]
            elif wakes_next and was_first and waiter.takes:
                next(iter(queue)).wake()

    def step_aside(self, waiter: Waiter) -> None:
        """Let a command that cannot take what a key has go on waiting, but give up its turn."""
        if waiter.takes:
            self.remove(waiter, wakes_next=True)
            waiter.takes = False
            self.add(waiter)

    def has_turn(self, waiter: Waiter) -> bool:
        """Return whether a command is the first for any of its keys, or needs no turn."""
        takers = self._takers
        return not waiter.takes or any(next(iter(takers[each])) is waiter for each in waiter.topics)

    def interrupt_all(self) -> None:
        """Make all commands check whether they should go on waiting."""
        for waiter in self._all:
            waiter.interrupt()

    def declare_interest(self, host: Host, waiter: Waiter) -> None:
        """Ask the other nodes to announce a command's keys, unless that was done recently."""
        if (period := 2 * host.wall_ms() // INTEREST_MS) != self._declared_in:
            self._declared, self._declared_in = {}, period
        for topic in waiter.topics:
            if topic not in self._declared and len(self._declared) < TOPICS_MAX:
                self._declared[topic] = None
                for member in host.node.topology.members:
                    if member.number != host.node.number:
                        host.neighbours.notify(member.number, _INTEREST + topic)

    def announce(self, host: Host, topic: bytes) -> None:
        """Wake the waiters for a key, here and on the nodes that are interested in it."""
        now_ms = host.wall_ms()
        self._wake(topic)
        self._announced.add(topic, host.node.number, now_ms)
        for node in dict.fromkeys(self._interests.get(topic, now_ms)):
            host.neighbours.notify(node, _WAKE + topic)

    def on_notice(self, host: Host, node: int, notice: bytes) -> None:
        """Handle another node's notice. One of an unknown kind is ignored."""
        kind, topic, now_ms = notice[:1], notice[1:], host.wall_ms()
        if kind == _WAKE:
            self._wake(topic)
        elif kind == _INTEREST and len(topic) == _TOPIC_BYTES:
            is_new = node not in self._interests.get(topic, now_ms)
            self._interests.add(topic, node, now_ms)
            if is_new and self._announced.get(topic, now_ms):
                host.neighbours.notify(node, _WAKE + topic)

    def _wake(self, topic: bytes) -> None:
        if takers := self._takers.get(topic):
            next(iter(takers)).wake()
        for waiter in self._readers.get(topic, ()):
            waiter.wake()
