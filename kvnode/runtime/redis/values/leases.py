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

from kvnode.core.messages import Failure, Outcome
from kvnode.runtime.clients.requests import ConditionalCall, Decision
from kvnode.runtime.clock import now_us
from kvnode.runtime.redis.replies import CommandError
from kvnode.runtime.redis.session import Session
from kvnode.runtime.redis.steps import AsNode, Steps, error_of
from kvproto.conditional import Action, Condition, ConditionalRequest, Verdict
from kvproto.reserved import LEASE_KEY_BYTES, LEASE_KEY_MARK
from kvproto.token import partition_of, token

log = logging.getLogger(__name__)

LEASE_MS = 10_000
"""The lifetime of a lease, unless twice the node's request timeout is longer."""
_SALT_BYTES = 8


class Lease(NamedTuple):
    """A lease that this node has taken."""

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
    name = lease_key(session.keyspace, key, session.host.node.topology.partition_bits)
    ttl_ms = lease_ms(session)
    ends_us = now_us() + 1_000 * ttl_ms
    request = ConditionalRequest(Action.PUT, Condition.ABSENT, ttl_ms=ttl_ms, is_exclusive=True)
    result = yield from _call(session, name, request)
    if isinstance(result, Decision):
        return Lease(name, result.version, ends_us) if result.verdict is Verdict.WON else None
    if result.outcome is Outcome.UNCERTAIN:
        raise CommandError("the key's replicas did not confirm its lease in time", "TRYAGAIN")
    raise error_of(result)


def release(session: Session, lease: Lease) -> Steps[bool]:
    """Release a lease, and return whether this node has held it until now."""
    is_in_time = now_us() < lease.ends_us
    request = ConditionalRequest(
        Action.DELETE, Condition.VERSION, version=lease.version, is_exclusive=True
    )
    result = yield from _call(session, lease.key, request)
    if isinstance(result, Decision):
        return result.verdict is Verdict.WON
    log.debug("lease_left_to_expire why=%s", result.message)
    return is_in_time


@lru_cache(maxsize=256)
def lease_key(keyspace: str, key: bytes, partition_bits: int) -> bytes:
    """Return the key of a key's lease. All nodes must agree on it, so it must never change.

    It consists of the mark, a hash of the key, and the lowest number that puts it into the key's
    partition. The search takes one hash for each partition of the ring, on average.
    """
    size = LEASE_KEY_BYTES - len(LEASE_KEY_MARK) - _SALT_BYTES
    head = LEASE_KEY_MARK + hashlib.blake2b(key, digest_size=size).digest()
    wanted = partition_of(token(keyspace, key), partition_bits)
    names = (head + salt.to_bytes(_SALT_BYTES) for salt in count())
    return next(
        one for one in names if partition_of(token(keyspace, one), partition_bits) == wanted
    )


def _call(session: Session, key: bytes, request: ConditionalRequest) -> Steps[Decision | Failure]:
    result: Decision | Failure
    (result,) = yield AsNode([ConditionalCall(session.keyspace, key, request)])
    return result
