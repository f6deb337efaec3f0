"""Names the channels of keyspace notifications, and turns an event into its messages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from kvnode.core.keys import StorageKey, decode_key, is_plain, keyspace_of
from kvnode.core.ring.rights import Role, User
from kvnode.core.ring.topology import Topology
from kvnode.core.ring.types import Keyspace
from kvnode.redis.cluster.keyspaces import DATABASES
from kvnode.runtime.peers.publications import Publication
from kvproto.policy.notification_flags import enabled_classes

CHANNEL_PREFIX: Final = b"__key"
_CHANNEL: Final = re.compile(rb"__key(space|event)@(.+?)__:(.*)", re.DOTALL)
_NUMBERS: Final = {name: b"%d" % number for number, name in enumerate(DATABASES)}
_NAMES: Final = {number: name for name, number in _NUMBERS.items()}
_EVENTS_BY_CLASS: Final = {
    "g": "copy_to del expire persist rename_from rename_to",
    "$": "append incrby incrbyfloat pfadd set setrange",
    "l": "linsert lpop lpush lrem lset ltrim rpop rpush",
    "s": "sadd sdiffstore sinterstore spop srem sunionstore",
    "h": "hdel hincrby hincrbyfloat hset",
    "z": "zadd zdiffstore zincr zinterstore zpopmax zpopmin zrangestore zrem zremrangebylex "
    "zremrangebyrank zremrangebyscore zunionstore",
    "t": "xadd xdel xtrim",
    "x": "expired",
    "e": "evicted",
    "n": "new",
    "m": "keymiss",
}
CLASS_OF: Final = {name: flag for flag, names in _EVENTS_BY_CLASS.items() for name in names.split()}
"""The flag that enables each event."""


def messages_of(keyspace: Keyspace | None, event: str, key: bytes) -> list[Publication]:
    """Return the messages that a keyspace's flags select for an event."""
    if keyspace is None or CLASS_OF[event] not in enabled_classes(keyspace.notify_keyspace_events):
        return []
    database, name = _NUMBERS.get(keyspace.name) or keyspace.name.encode(), event.encode()
    forms = (
        ("K", b"__keyspace@%b__:%b" % (database, key), name),
        ("E", b"__keyevent@%b__:%b" % (database, name), key),
    )
    return [
        Publication(keyspace.name, channel, message, is_sharded=False, key=key)
        for flag, channel, message in forms
        if flag in keyspace.notify_keyspace_events
    ]


def eviction_messages(topology: Topology, keys: Iterable[StorageKey]) -> Iterator[Publication]:
    """Yield the messages for evicted keys. The entries of collections have none."""
    keyspaces = {each.stored: each for each in topology.keyspaces if each.notify_keyspace_events}
    for key in filter(is_plain, keys) if keyspaces else ():
        keyspace = keyspaces.get(keyspace_of(key))
        yield from messages_of(keyspace, "evicted", decode_key(key).partition_part)


def may_receive_events(user: User, channel: bytes) -> bool:
    """Return whether a channel carries the events of any key that a user may read."""
    if (found := _CHANNEL.fullmatch(channel)) is None:
        return False
    form, database, rest = found.groups()
    keyspace = _NAMES.get(database) or database.decode(errors="surrogateescape")
    keys = [rest] if form == b"space" else [right.prefix for right in user.rights]
    return any(user.may(Role.READ, keyspace, key) for key in keys)
