"""The rules for hashes, sets, sorted sets, lists and HyperLogLogs.

The model either knows a typed key's contents exactly, or not at all. It loses track of a key after
a write whose effect the guarantees leave open, and regains it with the next delete.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from tests.model.reference.failure import Failure, brief

PREFIX = b"typed:"
"""The names of all typed keys begin with this, followed by the type."""

Members = Mapping[bytes, bytes]
"""The value or score of each member. A list's items are distinct, and in order."""


class TypedKey(NamedTuple):
    """What the model knows about one typed key.

    Attributes:
        contents: None if the contents are unknown.
        changed_at: the time by which the last write had ended.
    """

    contents: Members | None
    changed_at: float = -math.inf

    def as_of(self, since: float) -> Members | None:
        """Return the contents, if a read that may miss the writes from `since` on must see them."""
        return self.contents if self.changed_at < since else None


UNWRITTEN = TypedKey({})


def type_of(key: bytes) -> str:
    return key.removeprefix(PREFIX).rstrip(b"0123456789").decode()


def after_write(
    before: TypedKey, changes: Mapping[bytes, bytes | None], at: float, *, is_exact: bool
) -> TypedKey:
    """Return a key after a write that stores members, and removes those whose value is None."""
    if before.contents is None or not is_exact:
        return TypedKey(None, at)
    merged = {**before.contents, **changes}
    return TypedKey({name: value for name, value in merged.items() if value is not None}, at)


def check_members(key: bytes, expected: Members | None, found: Members) -> None:
    """Compare the members that a read has returned, and a list's order."""
    if expected is None:
        return
    if found != expected or (type_of(key) == "list" and list(found) != list(expected)):
        names = sorted(
            name for name in {*found, *expected} if found.get(name) != expected.get(name)
        )
        details = [(brief(name), found.get(name), expected.get(name)) for name in names[:3]]
        raise Failure(
            "wrong value",
            f"{key!r} has {len(found)} members instead of {len(expected)}, or another order; "
            f"(member, found, expected): {details}",
        )


def check_estimate(key: bytes, expected: Members | None, count: int) -> None:
    """Check a HyperLogLog's count, whose standard error is 0.81 %."""
    if expected is not None and abs(count - len(expected)) > 0.04 * len(expected) + 2 * bool(
        expected
    ):
        raise Failure("wrong count", f"{key!r} counts {count} of {len(expected)} members")


def listing_bounds(key: TypedKey, since: float) -> tuple[int, int]:
    """Return how often a listing may show a key."""
    contents = key.as_of(since)
    return (0, 1) if contents is None else (int(bool(contents)), int(bool(contents)))
