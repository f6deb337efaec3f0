"""Checks the input of clients, and converts it to operations that the core can trust.

This is the only place where keys, values, quorum sizes and contexts are checked. The core merely
asserts. An error names the offending value and the allowed range, and a rejected operation has had
no effect.

Validation knows no wire format. kvnode.runtime.clients.request_codec applies it to frames, and
kvnode.runtime.clients.executor to all other requests.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from kvnode.core.base.leaf_match import LeafMatch
from kvnode.core.base.moment import PRESENT, Moment
from kvnode.core.constants import (
    CLIENT_TIMEOUT_MS_MAX,
    KEY_BYTES_MAX,
    KEYSPACE_NAME_BYTES_MAX,
    WRITE_ID_BYTES,
)
from kvnode.core.keys import StorageKey, decode_key, encode_key, split_stored
from kvnode.core.messages.events import (
    ClientDigest,
    ClientGet,
    ClientWrite,
    DigestResult,
    ErrorCode,
    Failure,
    Instant,
    Outcome,
)
from kvnode.core.messages.scans import ClientList
from kvnode.core.ring.quorums import Scope
from kvnode.core.ring.topology import Consistency, Keyspace, Resolve, Topology
from kvnode.core.settings import Limits
from kvnode.core.typed_keys import MEMBER_MARK, MemberKey
from kvnode.core.versions.context import (
    ForgedContext,
    WrongSignature,
    open_context,
    open_watermark,
    sign_context,
)
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context
from kvnode.core.writes.conditional import Conditional
from kvnode.core.writes.join import Join
from kvnode.core.writes.operation import Operation
from kvnode.runtime.clients.columns import InvalidOperation as InvalidOperation
from kvnode.runtime.clients.conditional_checks import check_conditional
from kvnode.runtime.clients.cursors import CursorCipher
from kvnode.runtime.clients.requests import Read
from kvproto.formats.expiry import NEVER
from kvproto.formats.parts import is_part_key
from kvproto.formats.reasons import Reason
from kvproto.formats.timestamps import LOGICAL_BITS

Op = TypeVar("Op", ClientGet, ClientWrite)

EXPIRED = "the time that the client allowed for this attempt has passed"
NOT_IN_COMMIT = "a commit cannot contain an increment or a conditional write"
_LEVELS: dict[str, Consistency | None] = {"": None, **{each.value: each for each in Consistency}}


class Validator:
    """Checks input against the current topology and the node's limits.

    `get` checks the caller's permissions too. `build_get` and `build_write` leave that to
    `authorize`, which looks the caller up once for a whole frame. This class permits everything; a
    cluster with users runs kvnode.runtime.clients.rights.permits.AuthorizingValidator.
    """

    def __init__(
        self,
        topology: Callable[[], Topology],
        limits: Limits,
        *,
        cluster_key: bytes,
        now_us: Callable[[], Instant],
        number: int = 0,
    ) -> None:
        self._number = number
        self.cursors = CursorCipher(cluster_key)
        self.now_us = now_us
        self._topology = topology
        self._limits = limits
        self._cluster_key = cluster_key

    @property
    def topology(self) -> Topology:
        """The current topology."""
        return self._topology()

    @property
    def region(self) -> str:
        """This node's region, or that of the first member while this node is none."""
        topology = self._topology()
        return topology.region_of.get(self._number) or topology.members[0].region

    def scope(
        self, keyspace: Keyspace, consistency: str = "", region: str = "", needed: int = 0
    ) -> Scope | None:
        """Return a request's scope, or None if it names nothing and there is only one region.

        The defaults are the keyspace's level and this node's region. `needed` is an explicit r or
        w.

        Raises:
            InvalidOperation: The level or region is unknown, or does not suit the request.
        """
        topology = self._topology()
        if not (topology.is_multi_region or consistency or region):
            return None
        if consistency not in _LEVELS:
            raise InvalidOperation(
                f"consistency must be local, global or each, got {consistency[:32]!r}"
            )
        scope = Scope(region or self.region, _LEVELS[consistency], needed)
        known = topology.region_of.values()
        if region and region not in known and (missing := {*scope.regions} - {*known}):
            # The client may retry, because either its topology or this node's may be outdated.
            text = f"region {min(missing)[:64]!r} has no nodes"
            raise InvalidOperation(text, ErrorCode.UNAVAILABLE)
        if (consistency or needed) and topology.is_multi_region:
            _check_level(topology, keyspace, scope)
        return scope

    def keyspace(self, name: str, epoch: int = 0) -> Keyspace:
        """Return the keyspace with this name. An empty name means "default".

        Raises:
            InvalidOperation: There is no such keyspace, or this node has not reached `epoch`, in
                which the caller knows the keyspace to have been created, flushed or absent.
        """
        topology = self._topology()
        require_epoch(topology, epoch)
        found = topology.keyspace(name or "default")
        if found is None:
            raise InvalidOperation(_unknown_keyspace(name), ErrorCode.UNKNOWN_KEYSPACE)
        return found

    def deadline(self, timeout_ms: int) -> Instant:
        """Return the deadline of an operation that arrives now. 0 means the default timeout."""
        timeout_us = 1_000 * min(timeout_ms or self._limits.timeout_ms, CLIENT_TIMEOUT_MS_MAX)
        return Instant(self.now_us() + timeout_us)

    def get(self, request: Read, *, op_id: int = 1) -> ClientGet:
        """Return the core's operation for a read.

        Raises:
            InvalidOperation: The request is invalid, or the caller may not read the key.
        """
        keyspace, failures = self.keyspace(request.keyspace), list[Failure]()
        get = self.build_get(
            op_id, keyspace, request.key, request.collection, request.r, self.deadline(0),
            request.context, b"", request.explain, 0,
            self.scope(keyspace, request.consistency, request.region, request.r),
            request.with_header, is_use=request.is_use,
        )  # fmt: skip
        if not self.authorize([get], failures):
            raise InvalidOperation(failures[0].message, failures[0].code, failures[0].reason)
        return get

    def build_get(
        self, op_id: int, keyspace: Keyspace, key: bytes, collection: bytes, r: int,
        deadline_us: Instant, context: bytes, watermark: bytes, explain: bool, direct_epoch: int,
        scope: Scope | None = None, with_header: bool = False, at_ms: int = 0, is_use: bool = True,
        with_versions: bool = False, accepts_loss: bool = False, match: LeafMatch | None = None,
    ) -> ClientGet:  # fmt: skip
        """Check the fields of a read, and return the core's operation.

        Raises:
            InvalidOperation: A field is invalid.
        """
        stored_key = storage_key(keyspace, key, collection)
        if r > keyspace.n:
            raise InvalidOperation(f"r must be 1 to {keyspace.n}, got {r}")
        seen = self._open_context(keyspace, stored_key, context) if context else NOTHING_SEEN
        if watermark:
            try:
                open_watermark(watermark)
            except ForgedContext as exc:
                raise InvalidOperation(str(exc)) from exc
        return ClientGet(
            op_id, stored_key, keyspace, r or keyspace.r, deadline_us, seen, watermark, explain,
            direct_epoch, context, with_header, scope, at_ms, is_use, with_versions, accepts_loss,
            match,
        )  # fmt: skip

    def build_write(
        self, op_id: int, keyspace: Keyspace, key: bytes, collection: bytes, w: int,
        deadline_us: Instant, context: bytes, write_id: bytes, timestamp: int, generation: int,
        operation: Operation, scope: Scope | None = None, moment: Moment = PRESENT,
        commit: int = 0,
        starts_by_us: int = 0,

    ) -> ClientWrite:  # fmt: skip
        """Check the fields of a write, and return the core's operation.

        This modifies `operation`: its requested expiry becomes the expiry to store.

        Raises:
            InvalidOperation: A field is invalid.
        """
        if generation and generation != keyspace.generation + 1:
            event = "flushed" if keyspace.flushed else "dropped and created again"
            raise InvalidOperation(
                f"keyspace {keyspace.name!r} was {event} since this write began",
                ErrorCode.UNKNOWN_KEYSPACE,
            )
        stored_key = storage_key(keyspace, key, collection)
        if w > keyspace.n:
            raise InvalidOperation(f"w must be 1 to {keyspace.n}, got {w}")
        if type(operation) is Conditional:
            check_conditional(operation.request, stored_key, value_bytes=self._limits.value_bytes)
        elif (size := len(operation.value)) > (limit := self._limits.value_bytes):  # noqa: SIM102
            if type(operation) is not Join:  # Its value is a state that a node has built.
                raise InvalidOperation(f"value must be at most {limit:,} bytes, got {size:,}")
        if len(write_id) != WRITE_ID_BYTES or not timestamp:
            raise InvalidOperation(
                f"a write needs a write id of {WRITE_ID_BYTES} bytes (got {len(write_id)}) and "
                "the timestamp of its first attempt"
            )
        seen = self._open_context(keyspace, stored_key, context) if context else NOTHING_SEEN
        expires_ms = operation.expires_ms
        if not expires_ms and keyspace.ttl_s is not None and has_expiry(operation):
            expires_ms = (timestamp >> LOGICAL_BITS) + 1_000 * keyspace.ttl_s
        if expires_ms:
            # The parts of a large value never expire, whichever client wrote them. They are removed
            # after their manifest.
            is_lasting = expires_ms == NEVER or (not collection and is_part_key(key))
            operation.expires_ms = 0 if is_lasting else expires_ms  # type: ignore[misc]
        return tuple.__new__(ClientWrite, (  # The constructor takes twice as long.
            op_id, stored_key, keyspace, w or keyspace.w, deadline_us, seen, write_id, timestamp,
            operation, None, scope, moment, commit, starts_by_us,

        ))  # fmt: skip

    def require_timely(self, began_ms: int, now_ms: int) -> None:
        """Refuse a member's write that began so long ago that the cleanup job may have passed it.

        Raises:
            InvalidOperation: The write is too late.
        """
        if now_ms - began_ms > self._limits.max_skew_ms + self._limits.timeout_ms:
            raise InvalidOperation("the command was delayed for too long", ErrorCode.TIMEOUT)

    def authorize(self, ops: list[Op], failures: list[Failure]) -> list[Op]:
        """Return the operations that the caller may run, and add a failure for each other one."""
        return ops

    def authorize_digests(
        self, reads: list[ClientDigest], results: list[DigestResult]
    ) -> list[ClientDigest]:
        """Return the digest reads that the caller may run, and add an empty result for the rest."""
        return reads

    def signed_context(self, write: ClientWrite) -> bytes:
        """Return a write's context in the signed form in which its client sent it."""
        if write.seen == NOTHING_SEEN:
            return b""
        return sign_context(self._cluster_key, write.key, write.seen)

    def _open_context(self, keyspace: Keyspace, key: StorageKey, context: bytes) -> Context:
        """Verify and decode a client's context."""
        try:
            return open_context(self._cluster_key, key, context)
        except WrongSignature as exc:
            if self._is_from_dropped_keyspace(keyspace, key, context):
                return NOTHING_SEEN
            raise InvalidOperation(str(exc), reason=Reason.FOREIGN_CONTEXT) from exc
        except ForgedContext as exc:
            raise InvalidOperation(str(exc)) from exc

    def _is_from_dropped_keyspace(
        self, keyspace: Keyspace, key: StorageKey, context: bytes
    ) -> bool:
        """Return whether a context belongs to this key in a dropped keyspace of the same name.

        Sessions do not notice that a keyspace was dropped, so they still send such contexts. The
        generations before a flush are not recorded, so after one every context may belong to them.
        Ignoring a context is safe, because its write then supersedes nothing on that ground.
        """
        if keyspace.flushed:
            return True
        _, *parts = decode_key(key)
        for dropped in reversed(self._topology().dropped):
            name, generation = split_stored(dropped.stored)
            if name == keyspace.name:
                if dropped.flushed:
                    return True
                with suppress(ForgedContext):
                    old_key = encode_key(name, *parts, generation=generation)
                    open_context(self._cluster_key, old_key, context)
                    return True
        return False


def _check_level(topology: Topology, keyspace: Keyspace, scope: Scope) -> None:
    """Raise InvalidOperation unless a level suits the keyspace and the explicit r or w."""
    level = scope.level or keyspace.consistency
    if level is Consistency.EACH and scope.needed:
        raise InvalidOperation("consistency each needs a majority in every region: omit r and w")
    if level is not Consistency.LOCAL:
        return
    if keyspace.resolve is Resolve.MAJORITY:
        raise InvalidOperation(
            f"consistency local requires resolve = newest or siblings, but keyspace "
            f"{keyspace.name!r} has resolve = majority"
        )
    if (
        scope.needed
        and (region := topology.region(scope.region))
        and scope.needed > region.replicas
    ):
        raise InvalidOperation(
            f"with consistency local, r and w must be 1 to {region.replicas} in region "
            f"{region.name}, got {scope.needed}"
        )


def storage_key(keyspace: Keyspace, key: bytes, collection: bytes) -> StorageKey:
    """Return the storage key of a plain key or, if `collection` is not empty, of an entry.

    Raises:
        InvalidOperation: The key is empty, too long or reserved.
    """
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise InvalidOperation(f"key must be 1 to {KEY_BYTES_MAX:,} bytes, got {len(key):,}")
    if not collection:
        return encode_key(keyspace.name, key, generation=keyspace.generation)
    if not key[0] and key.startswith(MEMBER_MARK) and type(key) is not MemberKey:
        raise InvalidOperation(r"entry keys that begin with '\x00kvnode.m\x00' are reserved")
    if (size := len(collection) + len(key)) > KEY_BYTES_MAX:
        raise InvalidOperation(
            "a collection name and its entry key together must be at most "
            f"{KEY_BYTES_MAX:,} bytes, got {size:,}"
        )
    return encode_key(keyspace.name, collection, key, generation=keyspace.generation)


def has_expiry(operation: Operation) -> bool:
    """Return whether an operation has a field for an expiry. A delete, for example, has none."""
    return "expires_ms" in operation.__slots__


def rejection(op: ClientGet | ClientWrite | ClientList, code: ErrorCode, why: str) -> Failure:
    """Return the failure of an operation that has had no effect."""
    outcome = Outcome.NOT_APPLIED if isinstance(op, ClientWrite) else Outcome.NONE
    return Failure(op.id, code, outcome, why, 0, ())


def expired(write: ClientWrite) -> Failure:
    """Return the failure of a write that is not repeated, because its caller has moved on."""
    return rejection(write, ErrorCode.TIMEOUT, EXPIRED)._replace(reason=Reason.ATTEMPT_EXPIRED)


def require_epoch(topology: Topology, epoch: int) -> None:
    """Raise InvalidOperation if the caller's topology is newer, so that it tries another node."""
    if epoch > topology.epoch:
        raise InvalidOperation(_epoch_not_received(epoch), ErrorCode.UNAVAILABLE)


def retryable(failures: list[Failure], epoch: int) -> list[Failure]:
    """Make validation failures retryable, because the requests may be valid in a newer epoch."""
    behind = _epoch_not_received(epoch)
    return [
        each
        if each.code is ErrorCode.UNAVAILABLE
        else each._replace(
            code=ErrorCode.UNAVAILABLE, message=f"{behind}: {each.message}", reason=Reason.OTHER
        )
        for each in failures
    ]


def _epoch_not_received(epoch: int) -> str:
    return f"this node has not received topology version (epoch) {epoch} yet"


def name_node(validator: Validator, number: int) -> str:
    """Return the id of the member with this number, or "#number" if there is no such member."""
    member = validator.topology.by_number(number)
    return f"#{number}" if member is None else member.id


def _unknown_keyspace(name: str) -> str:
    # Every operation of a frame gets this message, so it must not repeat a very long name.
    if len(name) > KEYSPACE_NAME_BYTES_MAX:
        limit = f"{KEYSPACE_NAME_BYTES_MAX} characters"
        return f"a keyspace name must be at most {limit}, got {len(name):,}"
    return f"keyspace {name!r} does not exist"
