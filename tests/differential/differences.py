"""The differences from Redis that the differential test tolerates.

Each one names the row of docs/reference/redis.md that documents it.
tests/tooling/test_differential.py fails if that row is missing or describes no difference.
"""

from __future__ import annotations

from kvnode.core.constants import KEY_BYTES_MAX
from kvnode.core.settings import Limits
from kvnode.redis.typed.keys import TYPED_KEY_BYTES_MAX
from tests.differential.families import FAMILIES
from tests.differential.family import Case, Difference, Effect, row_of
from tests.differential.wire import Reply


def _has_invalid_key(case: Case) -> bool:
    keys = row_of(case.command).keys.of(list(case.command))
    is_invalid = any(not 1 <= len(key) <= KEY_BYTES_MAX for key in keys)
    return is_invalid and case.fails_with(b"ERR key must be 1 to")


def _has_invalid_cursor(case: Case) -> bool:
    if not case.fails_with(b"ERR invalid cursor"):
        return False
    cursor = case.command[1 if case.name == b"SCAN" else 2]
    return not cursor.isdigit() or int(cursor) >= 2**53


DIFFERENCES = (
    Difference("Sizes", Effect.REFUSED, _has_invalid_key),
    Difference(
        "Error texts",
        Effect.REPLY,
        lambda case: (
            case.redis.is_error
            and case.kvnode == Reply("-", case.redis.value.decode(errors="replace").encode())
        ),
    ),
    Difference(
        "Sizes in other types",
        Effect.REFUSED,
        lambda case: (
            case.fails_with(b"ERR the key of a ")
            and max(map(len, case.command)) > TYPED_KEY_BYTES_MAX
        ),
    ),
    Difference(
        "Sizes in other types",
        Effect.REFUSED,
        lambda case: (
            case.fails_with(b"ERR a member of a ")
            and max(map(len, case.command)) > Limits().value_bytes - 64
        ),
    ),
    Difference("Cursors", Effect.REFUSED, _has_invalid_cursor),
    *(each for family in FAMILIES for each in family.differences),
)


def find(case: Case) -> Difference | None:
    """Return the difference that explains a case. Without Redis's reply, it must be a refusal."""
    for each in DIFFERENCES:
        if (each.effect is Effect.REFUSED) == (case.redis is None) and each.applies(case):
            return each
    return None
