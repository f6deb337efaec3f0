"""What a gRPC request sets for its commands beyond their arguments: its attempt, r and a TTL.

Redis connections have no such terms. kvnode.redis.values.attempts applies them.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvproto.formats.amounts import Amount

REMOVALS_PER_REQUEST = 2_048
"""The most members that one request of the Python client's `trim` or `discard_between` removes."""


@dataclass(slots=True)
class Allowance:
    """The latest timestamp with which some attempts may write.

    The running attempts of a stream share one, which their client extends while the node responds.
    """

    until: int = 0


class Total(NamedTuple):
    """A client's running total of its increments of a field (kvproto.policy.counter_writers)."""

    write_id: bytes
    amount: Amount
    allows_fraction: bool = False
    """Whether HINCRBY also adds to every other number to which HINCRBYFLOAT adds."""


class Placement(NamedTuple):
    """Where a client's push puts its items (kvnode.redis.typed.lists.pushes)."""

    position: int
    is_final: bool
    """Whether the list's home has chosen the position."""


class HeldClaims(NamedTuple):
    """The pop claims of a command, as the arguments of `list_release`."""

    key: bytes
    held: list[bytes]


@dataclass(slots=True, eq=False)
class Attempt:
    """One attempt of a client's call, which the client may give up and repeat at another node."""

    allowance: Allowance
    number: int = 0
    """The number of earlier attempts that may have been applied."""
    call_id: bytes = b""
    """Set if the call has a single write, whose earlier attempts this one must recognise."""
    began: int = 0
    """A timestamp from the start of the call, which is the same for all its attempts."""
    total: Total | None = None
    failed_at: int = 0
    """Set if the call has failed and is being resolved. It then yields to all later writes."""
    known_digest: int = 0
    """Set for a pop by name, to the digest of the value that its client has read."""
    placement: Placement | None = None
    """Set for a push. If the home declines it, it is replaced by the one for the next attempt."""
    is_preceded: bool = False
    """Whether its write also stands for an earlier command's, and so does not add the member."""
    has_expired: bool = False
    """Whether one of its writes was refused as too late."""
    replaced: int | None = None
    """If an earlier attempt has written a member, the digest of the value that it found."""
    replaced_value: bytes | None = None
    """The value that a pop by name has found, if its client has read another."""
    expires_ms: int = 0
    """The expiry that its key had when it removed a member."""
    popped: bytes | None = None
    """The member of a set that was removed under its call id."""
    has_lost_receipt: bool = False
    """Whether it is unknown if an earlier attempt has made its conditional write."""
    claims: HeldClaims | None = None
    """The claims of the items that it has popped or moved, which its client must confirm."""

    @property
    def looks_back(self) -> bool:
        """Whether it must look for an earlier attempt's effect, or for writes that it yields to."""
        return bool(self.call_id and (self.number or self.failed_at))

    def yields_to(self, timestamp: int) -> bool:
        """Return whether a write with this timestamp was made after the call had failed."""
        return 0 < self.failed_at < timestamp


@dataclass(slots=True)
class Rest:
    """What a removal leaves to its client's next request, so that it does not block its key."""

    arguments: Sequence[bytes] = ()
    """The command's arguments after the key, or none if it has finished."""


class Terms(NamedTuple):
    """The terms of one request."""

    attempt: Attempt | None = None
    r: int = 0
    """Replaces the keyspace's r, unless it is 0."""
    ttl_ms: int = 0
    expires_ms: int = 0
    """One of these two is the TTL that a write gives its typed key. `expiry.NEVER` removes it."""
    keep_ttl: bool = False
    """Whether that TTL applies only to a key that has no expiry."""
    rest: Rest | None = None
    """Set if a removal may stop after `REMOVALS_PER_REQUEST` members."""
    companions: tuple[Attempt, ...] = ()
    """The further attempts whose commands the request is running in a shared call."""

    @property
    def attempts(self) -> tuple[Attempt, ...]:
        """All attempts for which the request writes."""
        return self.companions if self.attempt is None else (self.attempt, *self.companions)

    @property
    def until(self) -> int:
        """The latest timestamp with which the request may write now, or 0 for no limit."""
        return min([x.allowance.until for x in self.attempts], default=0)

    @property
    def kind(self) -> Hashable:
        """Equal for the requests whose commands can share a call."""
        return self.attempt is None, self.r, self.ttl_ms, self.expires_ms, self.keep_ttl

    @property
    def has_ttl(self) -> bool:
        """Whether the request has a TTL for the keys that it writes."""
        return bool(self.ttl_ms or self.expires_ms)

    @property
    def is_retry(self) -> bool:
        """Whether an earlier attempt of its commands may have been applied, or still may be."""
        return any(each.number for each in self.attempts)

    @property
    def identified(self) -> Attempt | None:
        """The attempt, if it has a call id."""
        return self.attempt if self.attempt is not None and self.attempt.call_id else None

    @property
    def is_named_pop(self) -> bool:
        """Whether the request is a pop by name (kvnode.redis.typed.named_pops)."""
        return self.identified is not None and bool(self.identified.known_digest)


NO_TERMS: Final = Terms()
ENDED: Final = 1
"""The `until` of a command whose caller has given up. Every timestamp is later."""
