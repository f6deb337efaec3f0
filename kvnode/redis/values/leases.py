"""Leases, which make conditional commands take turns at a key that Paxos cannot decide.

A lease is a hidden key with a TTL, which is taken and released by conditional writes. It lies in
the partition of the key that it guards, so it needs the same majority of replicas. Once released or
expired, it is a tombstone like any other.
"""

from __future__ import annotations

import hashlib
import logging
from functools import lru_cache
from itertools import count
from typing import NamedTuple

from kvnode.core.base.moment import Moment
from kvnode.core.messages.events import Outcome
from kvnode.redis.procedures.steps import AsNode, Steps, error_of
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.runtime.clients.requests import ConditionalCall, Decision
from kvnode.runtime.clock import now_us
from kvproto.formats.conditional import Action, Condition, ConditionalRequest, Verdict
from kvproto.formats.reserved import LEASE_KEY_BYTES, LEASE_KEY_MARK
from kvproto.formats.token import partition_of, token

log = logging.getLogger(__name__)

LEASE_MS = 10_000
"""The lifetime of a lease, unless twice the node's request timeout is longer."""
_SALT_BYTES = 8
MOMENT = Moment(0, is_admitted=True)
"""A lease must end while a command waits for it, and commands that free space need leases too."""


class Name(NamedTuple):
    """A key in a keyspace."""

    keyspace: str
    key: bytes


class Lease(NamedTuple):
    """A lease that this node has taken."""

    keyspace: str
    key: bytes
    version: int
    """A timestamp that exceeds those of all earlier leases of the key."""
    ends_us: int
    """The lease lasts at least until this time on the monotonic clock."""


def lease_ms(session: Session) -> int:
    """Return the lifetime of a lease."""
    return max(LEASE_MS, 2 * session.host.limits.timeout_ms)


def acquire(session: Session, key: bytes) -> Steps[Lease | None]:
    """Take the lease of a key, or return None if another command holds it.

    Raises:
        CommandError: It is unknown whether the lease is free. The key itself has not changed.
    """
    keyspace, ttl_ms = session.keyspace, lease_ms(session)
    name = lease_key(keyspace, key, session.host.node.topology.partition_bits)
    ends_us = now_us() + 1_000 * ttl_ms
    request = ConditionalRequest(Action.PUT, Condition.ABSENT, ttl_ms=ttl_ms, is_exclusive=True)
    (result,) = yield AsNode([ConditionalCall(keyspace, name, request, moment=MOMENT)])
    session.latches.matches.clear()  # The previous holder may have written without the latch.
    if isinstance(result, Decision):
        has_won = result.verdict is Verdict.WON
        return Lease(keyspace, name, result.version, ends_us) if has_won else None
    if result.outcome is Outcome.UNCERTAIN:
        raise CommandError("the key's replicas did not confirm its lease in time", "TRYAGAIN")
    raise error_of(result)


def release(lease: Lease) -> Steps[bool]:
    """Release a lease, and return whether this node has held it until now."""
    began_us = now_us()
    request = ConditionalRequest(
        Action.DELETE, Condition.VERSION, version=lease.version, is_exclusive=True
    )
    (result,) = yield AsNode([ConditionalCall(lease.keyspace, lease.key, request, moment=MOMENT)])
    if isinstance(result, Decision):
        return result.verdict is Verdict.WON
    log.debug("lease_left_to_expire why=%s", result.message)
    return began_us < lease.ends_us


def hidden_key(keyspace: str, key: bytes, partition_bits: int, purpose: bytes = b"") -> bytes:
    """Return a key's hidden key for a purpose. All nodes must agree on it, so it must never change.

    It consists of the mark, a hash of the key, and the lowest number that puts it into the key's
    partition. The search takes one hash for each partition of the ring, on average.
    """
    size = LEASE_KEY_BYTES - len(LEASE_KEY_MARK) - _SALT_BYTES
    head = LEASE_KEY_MARK + hashlib.blake2b(key, digest_size=size, person=purpose).digest()
    wanted = partition_of(token(keyspace, key), partition_bits)
    names = (head + salt.to_bytes(_SALT_BYTES) for salt in count())
    return next(
        one for one in names if partition_of(token(keyspace, one), partition_bits) == wanted
    )


lease_key = lru_cache(maxsize=1_024)(hidden_key)
