"""The flags of the keyspace setting `notify_keyspace_events`, which are those of Redis.

Invariant: a keyspace that announces expiries has a change feed, because they are read from it.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

FLAGS: Final = "Ag$lshzxetdnKEm"
"""All flags, in the order in which they are stored."""
EXPIRIES_FEED_S: Final = 60
"""The retention of a feed that is turned on because a keyspace announces expiries."""
_CLASSES_OF_A: Final = "g$lshzxetd"


def normalized_flags(flags: str) -> str:
    """Return the flags in their stored form.

    Raises:
        ValueError: A flag is unknown.
    """
    given = set(flags)
    if not given.issubset(FLAGS):
        raise ValueError(f"the flags of keyspace notifications must be among {FLAGS}")
    if "A" in given or given.issuperset(_CLASSES_OF_A):
        given = given.difference(_CLASSES_OF_A) | {"A"}
    return "".join(flag for flag in FLAGS if flag in given)


@lru_cache
def enabled_classes(flags: str) -> frozenset[str]:
    """Return the classes of events that are published. Without K or E there are none."""
    if "K" not in flags and "E" not in flags:
        return frozenset()
    return frozenset(flags.replace("A", _CLASSES_OF_A)).difference("KE")


def announces_expiries(flags: str) -> bool:
    """Return whether the event `expired` is published."""
    return "x" in enabled_classes(flags)
