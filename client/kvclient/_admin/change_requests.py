"""Builds the requests that create, alter and drop keyspaces.

Only checks that need no node are made here; the nodes decide whether the cluster allows the change.
A wrong type raises TypeError and a wrong value InvalidRequest. Case and surrounding whitespace are
ignored in `resolve` and `durability`. A setting that is omitted is left unchanged.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from kvclient._base.ttl import ttl_seconds
from kvclient._calls import validation
from kvclient.bounds import TTL_S
from kvclient.errors import InvalidRequest
from kvproto import kv_pb2 as pb
from kvproto.text.sizes import parse_size

_REPLICAS = 255
"""An upper bound for n, r and w. The nodes enforce the cluster's real limit."""


def keyspace_settings(
    name: str,
    *,
    n: int | None,
    r: int | None,
    w: int | None,
    sloppy: bool | None,
    resolve: str | None,
    ttl: float | timedelta | None,
    durability: str | None,
) -> pb.KeyspaceSettings:
    """Validate keyspace settings. None means unchanged, or the default for a new keyspace."""
    if sloppy is not None and not isinstance(sloppy, bool):
        raise TypeError(f"sloppy must be True or False, got {type(sloppy).__name__}")
    return pb.KeyspaceSettings(
        name=validation.keyspace_name(name),
        n=_replicas("n", n),
        r=_replicas("r", r),
        w=_replicas("w", w),
        sloppy=sloppy,
        resolve=_word("resolve", resolve),
        ttl_ms=_ttl_ms(ttl),
        durability=_word("durability", durability),
    )


def creation(
    settings: pb.KeyspaceSettings,
    *,
    isolate_commands: bool | None = None,
    feed: float | timedelta | None = None,
    flags: str | None = None,
    max_bytes: int | str | None = None,
    evict: str | None = None,
    consistency: str | None = None,
    home: str | None = None,
) -> list[pb.Change]:
    """Return the changes that create a keyspace."""
    name = settings.name
    if name != name.strip():
        # Reject surrounding whitespace: a user who later typed the name without it would not find
        # the keyspace.
        raise InvalidRequest(
            f"keyspace name {name!r} begins or ends with whitespace; did you mean {name.strip()!r}?"
        )
    # A setting that has its default needs no change of its own.
    isolation = [] if isolate_commands is True else _isolation(name, wanted=isolate_commands)
    reporting = _feed(name, _whole_seconds("feed", feed) or None, None if flags == "" else flags)
    policy = _word("evict", evict)
    limit = _limit(name, _size(max_bytes) or None, None if policy == "none" else policy)
    level = _word("consistency", consistency)
    regions = _regions(name, None if level == "global" else level, None if home == "" else home)
    return [pb.Change(create_keyspace=settings), *isolation, *reporting, *limit, *regions]


def alteration(settings: pb.KeyspaceSettings, **others: Any) -> list[pb.Change]:
    """Return the changes that alter a keyspace. The arguments are those of `given_settings`."""
    if changes := given_settings(settings, **others):
        return changes
    raise InvalidRequest(f"keyspace {settings.name}: specify at least one setting to change")


def given_settings(
    settings: pb.KeyspaceSettings,
    *,
    isolate_commands: bool | None = None,
    feed: float | timedelta | None = None,
    flags: str | None = None,
    max_bytes: int | str | None = None,
    evict: str | None = None,
    consistency: str | None = None,
    home: str | None = None,
) -> list[pb.Change]:
    """Return every setting that is not None, as a change of an existing keyspace."""
    changes = [pb.Change(alter_keyspace=settings)] if len(settings.ListFields()) > 1 else []
    changes += _isolation(settings.name, wanted=isolate_commands)
    changes += _feed(settings.name, _whole_seconds("feed", feed), flags)
    changes += _limit(settings.name, _size(max_bytes), _word("evict", evict))
    changes += _regions(settings.name, _word("consistency", consistency), home)
    return changes


def removal(name: str) -> pb.Change:
    """Return the change that drops a keyspace."""
    return pb.Change(drop_keyspace=validation.keyspace_name(name))


def _isolation(name: str, *, wanted: bool | None) -> list[pb.Change]:
    if wanted is None:
        return []
    if not isinstance(wanted, bool):
        raise TypeError(f"isolate_commands must be True or False, got {type(wanted).__name__}")
    return [pb.Change(set_isolation=pb.KeyspaceIsolation(name=name, isolate_commands=wanted))]


def _feed(name: str, feed_s: int | None, flags: str | None) -> list[pb.Change]:
    if feed_s is None and flags is None:
        return []
    if flags is not None and not isinstance(flags, str):
        raise TypeError(f"notify_keyspace_events must be a str, got {type(flags).__name__}")
    settings = pb.KeyspaceFeed(name=name, feed_s=feed_s, notify_keyspace_events=flags)
    return [pb.Change(set_feed=settings)]


def _limit(name: str, max_bytes: int | None, evict: str | None) -> list[pb.Change]:
    if max_bytes is None and evict is None:
        return []
    return [pb.Change(set_limit=pb.KeyspaceLimit(name=name, max_bytes=max_bytes, evict=evict))]


def _regions(name: str, level: str | None, home: str | None) -> list[pb.Change]:
    if level is None and home is None:
        return []
    if home is not None and not isinstance(home, str):
        raise TypeError(f"home must be a str, got {type(home).__name__}")
    return [pb.Change(set_regions=pb.KeyspaceRegions(name=name, consistency=level, home=home))]


def _size(size: int | str | None) -> int | None:
    if size is None:
        return None
    if isinstance(size, bool) or not isinstance(size, int | str):
        raise TypeError(f"max_bytes must be an int or a str, got {type(size).__name__}")
    try:
        return parse_size(size)
    except ValueError as error:
        raise InvalidRequest(f"max_bytes: {error}") from None


def _replicas(name: str, count: int | None) -> int | None:
    if count is None:
        return None
    if isinstance(count, bool) or not isinstance(count, int):
        raise TypeError(f"{name} must be an int, got {type(count).__name__}")
    if not 1 <= count <= _REPLICAS:
        raise InvalidRequest(f"{name} must be 1 to the number of nodes, got {count:,}")
    return count


def _word(name: str, word: str | None) -> str | None:
    if word is None:
        return None
    if not isinstance(word, str):
        raise TypeError(f"{name} must be a str, got {type(word).__name__}")
    return word.strip().lower()


def _ttl_ms(ttl: float | timedelta | None) -> int | None:
    seconds = _whole_seconds("ttl", ttl)
    return None if seconds is None else 1000 * seconds


def _whole_seconds(name: str, duration: float | timedelta | None) -> int | None:
    if duration is None:
        return None
    seconds = ttl_seconds(duration, name)
    if not (0 <= seconds <= TTL_S and seconds == int(seconds)):
        text = f"a keyspace's {name} must be whole seconds, or 0 for none, got {seconds:g}"
        raise InvalidRequest(text)
    return int(seconds)
