"""The commands that publish messages and subscribe to them.

Every command here runs alone in its pipeline, so a message is published only after the earlier
writes of its connection have been acknowledged. A subscription is added and confirmed in one turn,
before the event loop can deliver a message for it.
"""

from __future__ import annotations

from typing import Final

from kvnode.core.ring.rights import Role, User
from kvnode.redis.cluster.broker import (
    CHANNEL_BYTES_MAX,
    CONNECTION_SUBSCRIPTIONS_MAX,
    MESSAGE_BYTES_MAX,
    PATTERN_BYTES_MAX,
    SUBSCRIBER_BACKLOG_BYTES,
    Kind,
)
from kvnode.redis.cluster.event_channels import may_receive_events
from kvnode.redis.commands.subscriber_counts import count_subscribers
from kvnode.redis.execution.rights import Denied
from kvnode.redis.execution.table import ALL_KEYS, ONE_KEY, Allowed, Availability, command
from kvnode.redis.procedures.steps import Steps, sleep
from kvnode.redis.protocol.patterns import Pattern
from kvnode.redis.protocol.replies import QUOTED, CommandError, Push, Reply, Several, WrongArity
from kvnode.redis.state.session import Session
from kvnode.redis.values.buffer import buffer_of
from kvnode.redis.values.cursors import Matcher
from kvnode.runtime.peers.publications import Publication
from kvproto.text.formatting import printable

SENTINEL_CHANNELS: Final = frozenset(
    b"+switch-master +sdown -sdown +odown -odown +slave +sentinel +slave-reconf-done "
    b"+replica-reconf-done".split()
)
"""The channels on which Sentinel clients learn where to connect. Any user may subscribe to them,
and no user may publish on them: a forged message would send clients and their passwords elsewhere.
"""

_COMPILED_AT_ONCE = 8
"""Other connections are served after PSUBSCRIBE has compiled this many patterns."""
_PREFIXES: Final = {Kind.CHANNEL: b"", Kind.PATTERN: b"p", Kind.SHARD_CHANNEL: b"s"}
_CHANGES_SUBSCRIPTIONS = Allowed.WHILE_SUBSCRIBED | Allowed.IN_MULTI  # MULTI refuses them at once.
_NOT_IN_MULTI = "The command is refused inside MULTI."
_SUBSCRIBING = (
    f"{_NOT_IN_MULTI} A connection can have {CONNECTION_SUBSCRIPTIONS_MAX:,} subscriptions. It "
    "gets only the messages whose channel its user may read, as a key in the publisher's keyspace. "
    f"It is disconnected if it leaves {SUBSCRIBER_BACKLOG_BYTES >> 20} MiB unread."
)
_PUBLISHING = (
    "The message goes to every node that is reachable, at most once. The reply counts only the "
    "subscribers on this node, as in Redis Cluster. A message can have "
    f"{MESSAGE_BYTES_MAX >> 20} MiB, and a channel name {CHANNEL_BYTES_MAX:,} bytes. The user "
    "needs the right to write a key with the channel's name."
)
_ALL_NODES = (
    "It counts the subscribers on all nodes that respond. A cluster client, which adds up the "
    "nodes' replies, gets only this node's count. It is recognized by the IP address and library "
    "name with which it has read the slot map."
)
_THIS_NODE = "The reply covers only the subscribers on this node, as in Redis Cluster."


def _require_writable(session: Session, arguments: list[bytes]) -> None:
    if not (user := session.user()).may(Role.WRITE, session.keyspace, arguments[1]):
        raise Denied(user, f"publish on this channel in keyspace {session.keyspace}")


def _require_readable(session: Session, arguments: list[bytes]) -> None:
    user, first = session.user(), 2 if arguments[0].upper() == b"PUBSUB" else 1
    for channel in arguments[first:]:
        if not _may_read(user, channel):
            raise Denied(user, f"read the channel '{printable(channel, QUOTED)}'")


@command(
    "PUBLISH",
    3,
    check=_require_writable,
    availability=Availability.REACHABLE,
    differences=f"{_PUBLISHING} Sentinel's channels, such as `+switch-master`, are refused. A "
    "RESP 3 client that has subscribed to the channel gets its own message before the reply.",
)
def publish(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Send a message to the subscribers of a channel, on all nodes."""
    if arguments[1] in SENTINEL_CHANNELS:
        raise CommandError(
            f"the channel '{printable(arguments[1], QUOTED)}' is reserved for Sentinel events"
        )
    return (yield from _publish(session, arguments[1], arguments[2], is_sharded=False))


@command(
    "SPUBLISH",
    3,
    channels=ONE_KEY,
    check=_require_writable,
    availability=Availability.REACHABLE,
    differences=_PUBLISHING,
)
def spublish(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Send a message to the subscribers of a shard channel, on all nodes."""
    return (yield from _publish(session, arguments[1], arguments[2], is_sharded=True))


@command(
    "SUBSCRIBE",
    -2,
    check=_require_readable,
    allowed=_CHANGES_SUBSCRIPTIONS,
    availability=Availability.REACHABLE,
    differences=_SUBSCRIBING,
)
def subscribe(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Receive the messages of channels."""
    return _subscribe(session, Kind.CHANNEL, arguments[1:])


@command(
    "PSUBSCRIBE",
    -2,
    allowed=_CHANGES_SUBSCRIPTIONS,
    availability=Availability.REACHABLE,
    differences=f"{_SUBSCRIBING} A pattern can have {PATTERN_BYTES_MAX} bytes.",
)
def psubscribe(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Receive the messages of all channels that match patterns."""
    return _subscribe(session, Kind.PATTERN, arguments[1:])


@command(
    "SSUBSCRIBE",
    -2,
    channels=ALL_KEYS,
    check=_require_readable,
    allowed=_CHANGES_SUBSCRIPTIONS,
    availability=Availability.REACHABLE,
    differences=f"{_SUBSCRIBING} Every node serves every shard channel.",
)
def ssubscribe(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Receive the messages of shard channels."""
    return _subscribe(session, Kind.SHARD_CHANNEL, arguments[1:])


@command("UNSUBSCRIBE", -1, allowed=_CHANGES_SUBSCRIPTIONS, differences=_NOT_IN_MULTI)
def unsubscribe(session: Session, arguments: list[bytes]) -> Reply:
    """End the subscriptions to some channels, or to all."""
    return _unsubscribe(session, Kind.CHANNEL, arguments[1:])


@command("PUNSUBSCRIBE", -1, allowed=_CHANGES_SUBSCRIPTIONS, differences=_NOT_IN_MULTI)
def punsubscribe(session: Session, arguments: list[bytes]) -> Reply:
    """End the subscriptions to some patterns, or to all."""
    return _unsubscribe(session, Kind.PATTERN, arguments[1:])


@command(
    "SUNSUBSCRIBE", -1, channels=ALL_KEYS, allowed=_CHANGES_SUBSCRIPTIONS, differences=_NOT_IN_MULTI
)
def sunsubscribe(session: Session, arguments: list[bytes]) -> Reply:
    """End the subscriptions to some shard channels, or to all."""
    return _unsubscribe(session, Kind.SHARD_CHANNEL, arguments[1:])


@command("PUBSUB CHANNELS", -2, differences=_THIS_NODE)
def pubsub_channels(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """List the channels that have subscribers, and that the user may read."""
    return _list_channels(session, Kind.CHANNEL, arguments)


@command("PUBSUB SHARDCHANNELS", -2, differences=_THIS_NODE)
def pubsub_shardchannels(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """List the shard channels that have subscribers, and that the user may read."""
    return _list_channels(session, Kind.SHARD_CHANNEL, arguments)


@command(
    "PUBSUB NUMSUB",
    -2,
    check=_require_readable,
    availability=Availability.REACHABLE,
    differences=_ALL_NODES,
)
def pubsub_numsub(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Count the subscribers of channels."""
    return _count_subscribers(session, Kind.CHANNEL, arguments[2:])


@command(
    "PUBSUB SHARDNUMSUB",
    -2,
    check=_require_readable,
    availability=Availability.REACHABLE,
    differences=_ALL_NODES,
)
def pubsub_shardnumsub(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Count the subscribers of shard channels."""
    return _count_subscribers(session, Kind.SHARD_CHANNEL, arguments[2:])


@command("PUBSUB NUMPAT", 2, differences=_THIS_NODE)
def pubsub_numpat(session: Session, _: list[bytes]) -> Reply:
    """Count the different patterns that have subscribers."""
    return len(session.host.broker.names(Kind.PATTERN))


def _publish(session: Session, channel: bytes, message: bytes, *, is_sharded: bool) -> Steps[int]:
    _require_size("a channel name", channel, CHANNEL_BYTES_MAX)
    _require_size("a message", message, MESSAGE_BYTES_MAX)
    publication = Publication(session.keyspace, channel, message, is_sharded)
    relay = session.host.relay
    if (buffer := buffer_of(session)) is None:
        return (yield from relay.publish(publication))
    buffer.send_later(relay.publish(publication), publication.size)
    return relay.count_receivers(publication)


def _subscribe(session: Session, kind: Kind, names: list[bytes]) -> Steps[Reply]:
    _refuse_in_transaction(session)
    _require_few(names)
    if kind is Kind.PATTERN:
        _require_size("a pattern", max(names, key=len), PATTERN_BYTES_MAX)
    else:
        _require_size("a channel name", max(names, key=len), CHANNEL_BYTES_MAX)
    broker = session.host.broker
    broker.require_capacity(session, kind, names)
    compiled: dict[bytes, Pattern] = {}
    if kind is Kind.PATTERN:
        for count, name in enumerate(dict.fromkeys(names), 1):
            compiled[name] = Pattern(name)
            if not count % _COMPILED_AT_ONCE:
                yield from sleep(0)
        if session.client.is_closing:  # Nothing would end its subscriptions.
            return Several()
        broker.require_capacity(session, kind, names)
    confirmations = Several()
    for name in names:
        broker.subscribe(session, kind, name, compiled.get(name))
        confirmations.append(_confirmation(session, kind, b"subscribe", name))
    return confirmations


def _unsubscribe(session: Session, kind: Kind, names: list[bytes]) -> Several:
    _refuse_in_transaction(session)
    _require_few(names)
    broker = session.host.broker
    confirmations = Several()
    for name in names or list(broker.names_of(session, kind)):
        broker.unsubscribe(session, kind, name)
        confirmations.append(_confirmation(session, kind, b"unsubscribe", name))
    return confirmations or Several([_confirmation(session, kind, b"unsubscribe", None)])


def _confirmation(session: Session, kind: Kind, verb: bytes, name: bytes | None) -> Push:
    """Return a confirmation. Shard channels are counted apart from channels and patterns."""
    counted = [kind] if kind is Kind.SHARD_CHANNEL else [Kind.CHANNEL, Kind.PATTERN]
    count = sum(len(session.host.broker.names_of(session, each)) for each in counted)
    return Push((_PREFIXES[kind] + verb, name, count))


def _list_channels(session: Session, kind: Kind, arguments: list[bytes]) -> Steps[Reply]:
    if len(arguments) > 3:
        raise WrongArity(f"PUBSUB {arguments[1].decode()}")
    user, channels = session.user(), session.host.broker.names(kind)
    if len(arguments) == 3:
        _require_size("a pattern", arguments[2], PATTERN_BYTES_MAX)
        channels = yield from Matcher(arguments[2]).select([*channels], bytes)
    if user.may(Role.READ):
        return list(channels)
    visible = {
        channel
        for subscriber in session.host.sessions.values()
        for channel in session.host.broker.names_of(subscriber, kind)
        if _may_see(user, subscriber, channel)
    }
    return [channel for channel in channels if channel in visible]


def _may_see(user: User, subscriber: Session, channel: bytes) -> bool:
    """Return whether a user may read a channel in the keyspace that a subscription belongs to.

    That is the subscriber's selected keyspace. Many subscribers never select one, so if the
    subscriber may not read the channel there, the keyspaces in which it may do so count instead.
    """
    if channel in SENTINEL_CHANNELS:
        return True
    if (owner := subscriber.caller.principal.find()) is None:
        return False
    if owner.may(Role.READ, subscriber.keyspace, channel):
        return user.may(Role.READ, subscriber.keyspace, channel)
    return any(
        user.may(Role.READ, right.keyspace, channel)
        for right in owner.rights
        if right.covers(Role.READ, right.keyspace, channel)
    )


def _count_subscribers(session: Session, kind: Kind, channels: list[bytes]) -> Steps[Reply]:
    if len(channels) > CONNECTION_SUBSCRIPTIONS_MAX:
        raise CommandError(f"at most {CONNECTION_SUBSCRIPTIONS_MAX:,} channels can be named")
    # A longer name has no subscribers, however it continues.
    names = [channel[: CHANNEL_BYTES_MAX + 1] for channel in channels]
    counts = yield from count_subscribers(session, kind, names)
    return [each for pair in zip(channels, counts, strict=True) for each in pair]


def _refuse_in_transaction(session: Session) -> None:
    """Refuse a command that has several replies, for which EXEC's array has only one place."""
    if session.transaction is not None:
        session.transaction.has_error = True
        raise CommandError("Command not allowed inside a transaction")


def _require_few(names: list[bytes]) -> None:
    if len(names) > CONNECTION_SUBSCRIPTIONS_MAX:
        limit = f"a connection can have at most {CONNECTION_SUBSCRIPTIONS_MAX:,} subscriptions"
        raise CommandError(f"too many subscriptions: {limit}")


def _require_size(what: str, argument: bytes, limit: int) -> None:
    if len(argument) > limit:
        raise CommandError(f"{what} can have at most {limit:,} bytes, not {len(argument):,}")


def _may_read(user: User, channel: bytes) -> bool:
    """Return whether a user would get a channel's messages from at least one keyspace."""
    return (
        channel in SENTINEL_CHANNELS
        or may_receive_events(user, channel)
        or any(right.covers(Role.READ, right.keyspace, channel) for right in user.rights)
    )
