"""Keeps the subscriptions of one node's connections, and delivers published messages to them.

Channels are shared by all keyspaces, as they are by Redis's databases. A message nevertheless
carries its publisher's keyspace, because its channel is checked like a key in that keyspace.
For a keyspace notification, the key that it concerns is checked instead.

Invariants:
- A subscriber gets a message only if it may read the channel at the time of delivery. A pattern
  therefore reveals no other channel, and a revoked right ends the deliveries at once.
- Messages are written to a subscriber in the order in which they reach the broker.
- A subscriber that falls too far behind is disconnected. It never misses a message silently.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable
from enum import IntEnum
from typing import Final, Protocol

from kvnode.core.ring.rights import Role
from kvnode.redis.cluster.event_channels import CHANNEL_PREFIX
from kvnode.redis.protocol.patterns import Pattern, wildcard_part
from kvnode.redis.protocol.replies import CommandError, Push, encode
from kvnode.runtime.clients.requests import Caller

log = logging.getLogger(__name__)

MESSAGE_BYTES_MAX = 1 << 20
"""The longest message that a client can publish."""
CHANNEL_BYTES_MAX = 1_024
PATTERN_BYTES_MAX = 256
CONNECTION_SUBSCRIPTIONS_MAX = 10_000
NODE_SUBSCRIPTIONS_MAX = 250_000
NODE_PATTERNS_MAX = 4_096
"""The most distinct patterns on a node. Every message is compared with each of them."""
NODE_WILDCARD_BYTES_MAX = 64 << 10
"""The total length of those patterns, each from its first wildcard on."""
SUBSCRIBER_BACKLOG_BYTES = 32 << 20
"""A subscriber is disconnected when more than this many bytes wait to be sent to it."""


class Kind(IntEnum):
    """A kind of subscription. Each kind has its own names."""

    CHANNEL = 0
    PATTERN = 1
    SHARD_CHANNEL = 2


class Output(Protocol):
    """The connection of a subscriber."""

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes that wait for the client to read them."""

    def push(self, data: bytes) -> None:
        """Send an encoded message that is not the reply to a command."""

    def abort(self) -> None:
        """Close the connection at once, and drop its unsent bytes."""


class Subscriber(Protocol):
    """The parts of a session that the broker uses."""

    id: int
    caller: Caller
    protocol: int
    is_subscribed: bool

    @property
    def client(self) -> Output:
        """The session's connection."""


_MESSAGE_TYPES: Final = {Kind.CHANNEL: b"message", Kind.SHARD_CHANNEL: b"smessage"}


class Broker:
    """The subscriptions on one node.

    Attributes:
        subscriptions: The number of subscriptions of all connections.
        wildcard_bytes: The total length of the patterns, each from its first wildcard on.
        delivered: The number of messages that were written to subscribers.
        disconnected: The number of subscribers that were disconnected for being too slow.
        event_names: The subscribed channels and patterns that may get keyspace notifications.
        on_event_subscription: Is called when the first of those is added.
    """

    def __init__(self) -> None:
        self.subscriptions = self.wildcard_bytes = self.delivered = self.disconnected = 0
        self.event_names: set[tuple[Kind, bytes]] = set()
        self.on_event_subscription: Callable[[], None] = lambda: None
        # Dictionaries without values serve as ordered sets.
        self._subscribers: list[dict[bytes, dict[Subscriber, None]]] = [{} for _ in Kind]
        self._names: dict[Subscriber, list[dict[bytes, None]]] = {}
        self._matchers: dict[bytes, Pattern] = {}

    @property
    def subscriber_count(self) -> int:
        """The number of connections that have a subscription."""
        return len(self._names)

    def names(self, kind: Kind) -> Collection[bytes]:
        """Return the channels or patterns that have a subscriber."""
        return self._subscribers[kind].keys()

    def names_of(self, subscriber: Subscriber, kind: Kind) -> Collection[bytes]:
        """Return the channels or patterns to which one connection has subscribed."""
        names = self._names.get(subscriber)
        return () if names is None else names[kind].keys()

    def count(self, kind: Kind, name: bytes) -> int:
        """Return the number of subscribers to a channel or pattern."""
        return len(self._subscribers[kind].get(name, ()))

    def require_capacity(self, subscriber: Subscriber, kind: Kind, names: Iterable[bytes]) -> None:
        """Check that a connection can add all of these subscriptions.

        Raises:
            CommandError: They would exceed a limit.
        """
        added = set(names).difference(self.names_of(subscriber, kind))
        own = sum(map(len, self._names.get(subscriber, ())))
        if own + len(added) > CONNECTION_SUBSCRIPTIONS_MAX:
            limit = f"a connection can have at most {CONNECTION_SUBSCRIPTIONS_MAX:,} subscriptions"
        elif self.subscriptions + len(added) > NODE_SUBSCRIPTIONS_MAX:
            limit = f"a node can have at most {NODE_SUBSCRIPTIONS_MAX:,} subscriptions"
        elif kind is Kind.PATTERN and len(added.union(self._matchers)) > NODE_PATTERNS_MAX:
            limit = f"a node can have at most {NODE_PATTERNS_MAX:,} different patterns"
        elif kind is Kind.PATTERN and self._wildcard_bytes_with(added) > NODE_WILDCARD_BYTES_MAX:
            most = f"{NODE_WILDCARD_BYTES_MAX:,} bytes"
            limit = f"a node's patterns can have at most {most} from their first wildcards on"
        else:
            return
        raise CommandError(f"too many subscriptions: {limit}")

    def _wildcard_bytes_with(self, patterns: set[bytes]) -> int:
        added = patterns.difference(self._matchers)
        return self.wildcard_bytes + sum(len(wildcard_part(each)) for each in added)

    def subscribe(
        self, subscriber: Subscriber, kind: Kind, name: bytes, compiled: Pattern | None = None
    ) -> None:
        """Add a subscription, unless it exists. Call `require_capacity` first.

        A subscription to a pattern needs its `compiled` form.
        """
        if name in self.names_of(subscriber, kind):
            return
        if subscriber not in self._names:
            self._names[subscriber] = [{} for _ in Kind]
            subscriber.is_subscribed = True
        if kind is Kind.PATTERN and name not in self._matchers:
            assert compiled is not None
            self._matchers[name] = compiled
            self.wildcard_bytes += len(wildcard_part(name))
        self._names[subscriber][kind][name] = None
        self._subscribers[kind].setdefault(name, {})[subscriber] = None
        self.subscriptions += 1
        prefix = name if compiled is None else compiled.prefix
        if CHANNEL_PREFIX.startswith(prefix[: len(CHANNEL_PREFIX)]):
            self.event_names.add((kind, name))
            if len(self.event_names) == 1:
                self.on_event_subscription()

    def unsubscribe(self, subscriber: Subscriber, kind: Kind, name: bytes) -> None:
        """End a subscription, if it exists."""
        if name not in self.names_of(subscriber, kind):
            return
        self.subscriptions -= 1
        del self._names[subscriber][kind][name], self._subscribers[kind][name][subscriber]
        if not self._subscribers[kind][name]:
            del self._subscribers[kind][name]
            self.event_names.discard((kind, name))
            if kind is Kind.PATTERN:
                del self._matchers[name]
                self.wildcard_bytes -= len(wildcard_part(name))
        if not any(self._names[subscriber]):
            del self._names[subscriber]
            subscriber.is_subscribed = False

    def unsubscribe_all(self, subscriber: Subscriber) -> None:
        """End all subscriptions of a connection, without confirmations."""
        if subscriber.is_subscribed:
            for kind in Kind:
                for name in list(self.names_of(subscriber, kind)):
                    self.unsubscribe(subscriber, kind, name)

    def publish_locally(
        self,
        channel: bytes,
        message: bytes,
        keyspace: str | None = None,
        kind: Kind = Kind.CHANNEL,
        key: bytes = b"",
    ) -> int:
        """Send a message to the subscribers on this node only.

        Args:
            channel: The message's channel.
            message: The message.
            keyspace: The keyspace in which a subscriber must have the right to read the channel.
                None marks an announcement of the node itself, which every subscriber may read.
            kind: CHANNEL, or SHARD_CHANNEL for a message of SPUBLISH, which no pattern matches.
            key: The key of a keyspace notification, which is checked instead of the channel.

        Returns:
            The number of subscriptions that got the message.
        """
        count = 0
        for pattern, subscribers in self._matching(channel, kind):
            head = (_MESSAGE_TYPES[kind],) if pattern is None else (b"pmessage", pattern)
            count += self._deliver(
                Push((*head, channel, message)), subscribers, key or channel, keyspace
            )
        self.delivered += count
        return count

    def count_receivers(self, channel: bytes, keyspace: str, kind: Kind) -> int:
        """Return the number of subscriptions on this node that a client's message would reach."""
        groups = self._matching(channel, kind)
        return sum(_receives(each, channel, keyspace) for _, group in groups for each in group)

    def _matching(
        self, channel: bytes, kind: Kind
    ) -> list[tuple[bytes | None, Iterable[Subscriber]]]:
        """Return the subscribers of a channel, and those of each pattern that matches it."""
        found: list[tuple[bytes | None, Iterable[Subscriber]]] = []
        if subscribers := self._subscribers[kind].get(channel):
            found.append((None, subscribers))
        if kind is Kind.CHANNEL and self._matchers:
            found += [
                (pattern, self._subscribers[Kind.PATTERN][pattern])
                for pattern, compiled in self._matchers.items()
                if channel.startswith(compiled.prefix) and compiled.matches(channel)
            ]
        return found

    def _deliver(
        self, push: Push, subscribers: Iterable[Subscriber], key: bytes, keyspace: str | None
    ) -> int:
        encodings: dict[int, bytes] = {}
        count = 0
        for subscriber in list(subscribers):
            if not _receives(subscriber, key, keyspace):
                continue
            if (data := encodings.get(subscriber.protocol)) is None:
                parts: list[bytes] = []
                encode(push, subscriber.protocol, parts)
                data = encodings[subscriber.protocol] = b"".join(parts)
            subscriber.client.push(data)
            count += 1
            if subscriber.client.unsent_bytes > SUBSCRIBER_BACKLOG_BYTES:
                self.disconnect_slow(subscriber)
        return count

    def disconnect_slow(self, subscriber: Subscriber) -> None:
        """Disconnect a subscriber that does not read its messages."""
        log.warning(
            "slow_subscriber_disconnected client=%d unsent_bytes=%d",
            subscriber.id,
            subscriber.client.unsent_bytes,
        )
        self.disconnected += 1
        self.unsubscribe_all(subscriber)
        subscriber.client.abort()


def _receives(subscriber: Subscriber, key: bytes, keyspace: str | None) -> bool:
    """Return whether a subscriber may read a message. An earlier one may have disconnected it."""
    principal = subscriber.caller.principal
    return subscriber.is_subscribed and (
        keyspace is None or principal.is_unrestricted or principal.may(Role.READ, keyspace, key)
    )
