"""Where clients' input is checked, once: from columns to operations that the core may trust.

Every refusal is a typed failure with the offending figure and the allowed range; nothing that is
refused here has had any effect. Further in, the core asserts.
Tests: tests/unit/runtime/clients/test_validation.py. Source: the bad inputs of
docs/internals/testing.md.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from kvnode.core.constants import (
    CLIENT_TIMEOUT_MS_MAX,
    KEY_BYTES_MAX,
    KEYSPACE_NAME_BYTES_MAX,
    WRITE_ID_BYTES,
)
from kvnode.core.features import PeerLevels
from kvnode.core.keys import StorageKey, decode_key, encode_key, split_stored
from kvnode.core.messages import (
    ClientDigest,
    ClientGet,
    ClientWrite,
    DigestResult,
    ErrorCode,
    Failure,
    Instant,
    Outcome,
    ReplyReport,
)
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.settings import Limits
from kvnode.core.versions.context import ForgedContext, open_context, open_watermark, sign_context
from kvnode.core.versions.dvvset import NOTHING_SEEN, Context
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.operation import Operation
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.touch import Touch
from kvnode.runtime.clients.columns import DIGESTS, GETS, PUTS, columns_of, named
from kvnode.runtime.clients.columns import InvalidOperation as InvalidOperation
from kvnode.runtime.clients.cursors import CursorCipher
from kvproto import kv_pb2, peer_pb2
from kvproto.counter_writers import is_total
from kvproto.expiry import NEVER, requested_expiry
from kvproto.parts import is_part_key

_IN_COLLECTION = int(kv_pb2.IN_COLLECTION)  # looked up once: it is asked for with each operation
_INCREMENT, _TOUCH = int(kv_pb2.PUT_INCREMENT), int(kv_pb2.PUT_TOUCH)
_NO_INCREMENT = kv_pb2.PUT_DELETE | kv_pb2.PUT_EXPLICIT | _TOUCH
_DIRECT, _EXPLAIN = int(kv_pb2.GET_DIRECT), int(kv_pb2.GET_EXPLAIN)
_DELETE, _EXPLICIT = int(kv_pb2.PUT_DELETE), int(kv_pb2.PUT_EXPLICIT)
_FLAG_OF = {Put: 0, Delete: _DELETE, Increment: _INCREMENT, Touch: _TOUCH}
_new = tuple.__new__  # makes a named tuple in half the time of its own name
_FLAGS = _DIRECT | _INCREMENT | _NO_INCREMENT | kv_pb2.GET_EXPLAIN | _IN_COLLECTION


class _Spaces(dict[int, Keyspace]):
    """The keyspaces in a frame's table, each looked up once. Raises, where it is asked: Refused."""

    def __init__(self, find: Callable[[str], Keyspace], names: Sequence[str]) -> None:
        super().__init__()
        self._find = find
        self._names = names

    def __missing__(self, index: int) -> Keyspace:
        found = self[index] = self._find(named(self._names, index))
        return found


class Validator:
    """Checks input against the topology and the limits in force."""

    def __init__(
        self,
        topology: Callable[[], Topology],
        limits: Limits,
        *,
        cluster_key: bytes,
        now_us: Callable[[], Instant],
        peer_levels: PeerLevels | None = None,
    ) -> None:
        self.cursors = CursorCipher(cluster_key)
        self.peer_levels = peer_levels or PeerLevels(0)
        self._topology = topology
        self._limits = limits
        self._key = cluster_key
        self._now_us = now_us

    @property
    def topology(self) -> Topology:
        """The topology in force."""
        return self._topology()

    def decode_gets(
        self, columns: kv_pb2.Gets, keyspaces: Sequence[str], *, epoch: int = 0
    ) -> tuple[list[ClientGet], list[Failure]]:
        """Return the reads of a frame, and a failure for each that is wrong. `epoch`: of the
        topology that the client goes by.

        Raises:
            Refused: the frame itself is wrong.
        """
        if not columns.id and not columns.key:
            return [], []  # a frame of puts
        gets, failures = [], []
        is_same = epoch == self.topology.epoch
        rows = zip(*columns_of(columns, GETS), strict=True)
        spaces = _Spaces(self._keyspace, keyspaces)
        until_us, direct = self._deadlines(columns.timeout_ms), epoch if is_same else 0
        for op_id, key, space, context, watermark, r, timeout, flags, collection in rows:
            try:
                gets.append(
                    self._get(
                        op_id, spaces[space], key, collection, context, watermark, r,
                        until_us[timeout], flags, direct,
                    )
                )  # fmt: skip
            except InvalidOperation as exc:
                failures.append(_failure(op_id, exc, Outcome.NONE))
        return gets, failures

    def decode_digests(
        self, columns: kv_pb2.Digests, keyspaces: Sequence[str], *, epoch: int
    ) -> tuple[list[ClientDigest], list[DigestResult]]:
        """Return a frame's questions for digests, and answers to those that are wrong or go by
        another topology. Raises: Refused, as `decode_gets`."""
        asks, answers = [], []
        is_same, spaces = epoch == self.topology.epoch, _Spaces(self._keyspace, keyspaces)
        for op_id, key, space, collection in zip(*columns_of(columns, DIGESTS), strict=True):
            try:
                keyspace = spaces[space]
                flags = _IN_COLLECTION if collection else 0
                name = _storage_key(keyspace, key, collection, flags)
            except InvalidOperation:
                answers.append(DigestResult(op_id, 0))
                continue
            if is_same:
                asks.append(ClientDigest(op_id, name, keyspace, epoch))
            else:
                answers.append(DigestResult(op_id, 0))
        return asks, answers

    def decode_puts(
        self, columns: kv_pb2.Puts, keyspaces: Sequence[str], *, is_forwarded: bool = False
    ) -> tuple[list[ClientWrite], list[Failure]]:
        """Return the writes of a frame, and a failure for each that is wrong.

        The expiry of a forwarded write is final: its sender has applied the default TTL.

        Raises:
            Refused: the frame itself is wrong.
        """
        if not columns.id and not columns.key:
            return [], []  # a frame of gets
        puts, failures = [], []
        rows = zip(*columns_of(columns, PUTS), strict=True)
        spaces = _Spaces(self._keyspace, keyspaces)
        until_us = self._deadlines(columns.timeout_ms)
        for (
            op_id, key, space, value, context, wid, stamp, expires, w, timeout, flags, collection,
            generation,
        ) in rows:  # fmt: skip
            expiry = requested_expiry(expires) if is_forwarded else expires
            try:
                if generation:
                    _check_generation(spaces[space], generation)
                puts.append(
                    self._put(
                        op_id, spaces[space], key, collection,
                        value, context, wid, stamp, expiry, w, until_us[timeout], flags,
                    )
                )  # fmt: skip
            except InvalidOperation as exc:
                failures.append(_failure(op_id, exc, Outcome.NOT_APPLIED))
        return puts, failures

    def get(self, op_id: int, request: kv_pb2.GetRequest, timeout_ms: int) -> ClientGet:
        """Return the read of a unary call. Raises: Refused."""
        key, collection, flags = _called(request)
        return self._get(
            op_id, self._keyspace(request.keyspace), key, collection, request.context, b"",
            request.r, self._deadline(self._now_us(), timeout_ms),
            flags | (kv_pb2.GET_EXPLAIN if request.explain else 0),
        )  # fmt: skip

    def put(
        self,
        op_id: int,
        request: kv_pb2.PutRequest | kv_pb2.DeleteRequest,
        timeout_ms: int,
        *,
        write_id: bytes,
        timestamp: int,
        begun_ms: int,
        flags: int = 0,
    ) -> ClientWrite:
        """Return the write of a unary call. Its ttl counts from `begun_ms`, and `flags` makes it
        an increment or a touch. Raises: Refused."""
        is_put = isinstance(request, kv_pb2.PutRequest)
        ttl_ms = 0
        if isinstance(request, kv_pb2.PutRequest):
            ttl_ms = request.ttl_ms or 1_000 * (self._keyspace(request.keyspace).ttl_s or 0)
        key, collection, entry_flag = _called(request)
        flags |= entry_flag | (0 if is_put else kv_pb2.PUT_DELETE)
        return self._put(
            op_id, self._keyspace(request.keyspace), key, collection,
            request.value if isinstance(request, kv_pb2.PutRequest) else b"", request.context,
            write_id, timestamp, _expiry(begun_ms, ttl_ms), request.w,
            self._deadline(self._now_us(), timeout_ms),
            flags | (kv_pb2.PUT_EXPLICIT if request.context else 0),
        )  # fmt: skip

    def encode_puts(self, message: peer_pb2.Forwards, puts: Sequence[ClientWrite]) -> None:
        """Fill a frame with writes that an owner shall coordinate."""
        now, columns = self._now_us(), message.puts
        table: dict[str, int] = {}
        collections: list[bytes] = []
        for put in puts:
            columns.keyspace.append(table.setdefault(put.keyspace.name, len(table)))
            flags = _FLAG_OF[type(put.operation)] | put.operation.is_explicit * _EXPLICIT
            _, collection, key = decode_key(put.key)
            if key:
                flags |= _IN_COLLECTION
            else:
                collection, key = b"", collection
            collections.append(collection)
            columns.key.append(key)
            columns.flags.append(flags)
            sealed = b"" if put.seen == NOTHING_SEEN else sign_context(self._key, put.key, put.seen)
            columns.context.append(sealed)
            columns.timeout_ms.append(max(1, (put.deadline_us - now) // 1_000))
        message.keyspaces.extend(table)
        columns.id.extend([put.id for put in puts])
        if any(collections):
            columns.collection.extend(collections)
        columns.value.extend([put.operation.value for put in puts])
        columns.write_id.extend([put.write_id for put in puts])
        columns.timestamp.extend([put.timestamp for put in puts])
        columns.expires_ms.extend([_forwarded_expiry(put) for put in puts])
        columns.w.extend([put.w for put in puts])
        # A writer's total is valid in only one generation of its keyspace.
        if any(type(put.operation) is Increment for put in puts):
            columns.generation.extend([put.keyspace.life + 1 for put in puts])

    def _get(
        self, op_id: int, space: Keyspace, key: bytes, collection: bytes, context: bytes,
        watermark: bytes, r: int, until_us: Instant, flags: int, epoch: int = 0,
    ) -> ClientGet:  # fmt: skip
        storage_key = _storage_key(space, key, collection, flags)
        _check_numbers("r", r, space, flags)
        seen = self._seen(space, storage_key, context) if context else NOTHING_SEEN
        try:
            if watermark:
                open_watermark(watermark)
        except ForgedContext as exc:
            raise InvalidOperation(str(exc)) from exc
        return _new(ClientGet, (
            op_id, storage_key, space, r or space.r, until_us, seen,
            watermark, flags & _EXPLAIN != 0, epoch if flags & _DIRECT else 0, context,
        ))  # fmt: skip

    def _put(
        self, op_id: int, space: Keyspace, key: bytes, collection: bytes, value: bytes,
        context: bytes, write_id: bytes, timestamp: int, expires_ms: int, w: int,
        until_us: Instant, flags: int,
    ) -> ClientWrite:  # fmt: skip
        storage_key = _storage_key(space, key, collection, flags)
        _check_numbers("w", w, space, flags)
        limit = self._limits.value_bytes
        if len(value) > limit:
            raise InvalidOperation(f"value must be at most {limit:,} bytes, got {len(value):,}")
        if len(write_id) != WRITE_ID_BYTES or not timestamp:
            raise InvalidOperation(
                f"a write needs a write id of {WRITE_ID_BYTES} bytes (got {len(write_id)}) and "
                "the timestamp of its first attempt"
            )
        if flags & _INCREMENT and (flags & _NO_INCREMENT or not is_total(value)):
            raise InvalidOperation(
                "an increment requires a decimal total as its value, and no explicit context"
            )
        if flags & _TOUCH and (flags & (_NO_INCREMENT ^ _TOUCH) or value):
            raise InvalidOperation("a touch must have no value and no explicit context")
        is_delete = flags & _DELETE != 0
        seen = self._seen(space, storage_key, context) if context else NOTHING_SEEN
        if expires_ms == NEVER:
            expires_ms = 0
        elif space.ttl_s is not None and not expires_ms and not is_delete:
            expires_ms = (timestamp >> 16) + 1_000 * space.ttl_s
        if expires_ms and not collection and is_part_key(key):
            expires_ms = 0  # parts are removed after their manifest, whichever client wrote them
        operation: Operation
        if flags & _INCREMENT:
            operation = Increment(value, expires_ms)
        elif flags & _TOUCH:
            operation = Touch(expires_ms)
        elif is_delete:
            operation = Delete(flags & _EXPLICIT != 0)
        else:
            operation = Put(value, expires_ms, flags & _EXPLICIT != 0)
        return _new(ClientWrite, (
            op_id, storage_key, space, w or space.w, until_us, seen, write_id, timestamp, operation,
            None,
        ))  # fmt: skip

    def _seen(self, space: Keyspace, key: StorageKey, context: bytes) -> Context:
        """Return what a client's context says that it has seen of a key."""
        try:
            return open_context(self._key, key, context)
        except ForgedContext as exc:
            if self._is_outlived(space, key, context):
                return NOTHING_SEEN
            raise InvalidOperation(str(exc)) from exc

    def _is_outlived(self, space: Keyspace, key: StorageKey, context: bytes) -> bool:
        """Say whether a context is of the key in a keyspace that had this name, and was dropped:
        sessions do not know of that."""
        _, *parts = decode_key(key)
        lives = (split_stored(each.stored) for each in reversed(self._topology().dropped))
        for name, life in lives:
            if name == space.name:
                with suppress(ForgedContext):
                    open_context(self._key, encode_key(name, *parts, life=life), context)
                    return True
        return False

    def _keyspace(self, name: str) -> Keyspace:
        found = self._topology().keyspace(name or "default")
        if found is None:
            raise InvalidOperation(_unknown(name), ErrorCode.UNKNOWN_KEYSPACE)
        return found

    def _deadlines(self, timeouts_ms: Sequence[int]) -> dict[int, Instant]:
        """Return until when operations of a frame have time, by what is left to them: mostly the
        same."""
        now = self._now_us()
        return {each: self._deadline(now, each) for each in {0, *timeouts_ms}}

    def _deadline(self, now: Instant, timeout_ms: int) -> Instant:
        limit = min(timeout_ms or self._limits.timeout_ms, CLIENT_TIMEOUT_MS_MAX)
        return Instant(now + 1_000 * limit)


def encode_failure(failure: Failure, validator: Validator) -> kv_pb2.Failure:
    """Return the message; nodes are named by their ids."""
    return kv_pb2.Failure(
        id=failure.id,
        code=int(failure.code),  # type: ignore[arg-type]
        outcome=int(failure.outcome),  # type: ignore[arg-type]
        message=failure.message,
        retry_after_ms=failure.retry_after_ms,
        replies=[
            kv_pb2.Reply(
                node=name_node(validator, reply.node),
                answer=reply.answer,
                after_ms=reply.after_us / 1_000,
            )
            for reply in failure.replies
        ],
    )


def decode_failure(message: kv_pb2.Failure, validator: Validator) -> Failure:
    """Return the failure that another node reported."""
    replies = []
    for reply in message.replies:
        member = validator.topology.member(reply.node)
        number = 0 if member is None else member.number
        scaled = reply.after_ms * 1_000  # a finite number can overflow here
        after_us = int(scaled) if math.isfinite(scaled) else 0
        replies.append(ReplyReport(number, reply.answer, after_us))
    try:
        code, outcome = ErrorCode(message.code), Outcome(message.outcome)
    except ValueError:  # a newer peer's: nothing may be concluded from it
        code, outcome = ErrorCode.UNCERTAIN, Outcome.UNCERTAIN
    return Failure(
        message.id, code, outcome, message.message, message.retry_after_ms, tuple(replies)
    )


def name_node(validator: Validator, number: int) -> str:
    """Return the id of a member by its number."""
    member = validator.topology.by_number(number)
    return f"#{number}" if member is None else member.id


def _expiry(begun_ms: int, ttl_ms: int) -> int:
    """Return when a write expires; a TTL too long for the format means never."""
    return min(begun_ms + ttl_ms, NEVER) if ttl_ms else 0


def _forwarded_expiry(put: ClientWrite) -> int:
    """Return the expiry for a forwarded write. Older nodes would replace 0 by the default TTL."""
    if put.keyspace.ttl_s is None or isinstance(put.operation, Delete):
        return put.operation.expires_ms
    return requested_expiry(put.operation.expires_ms)


def _unknown(keyspace: str) -> str:
    # Each operation of a frame gets these words: thousands of times what was said once.
    if len(keyspace) > KEYSPACE_NAME_BYTES_MAX:
        limit = f"{KEYSPACE_NAME_BYTES_MAX} characters"
        return f"a keyspace name must be at most {limit}, got {len(keyspace):,}"
    return f"keyspace {keyspace!r} does not exist"


def _called(request: Any) -> tuple[bytes, bytes, int]:
    """Return the key that a unary call names, the collection that it is in, and the flag of it."""
    if not request.HasField("entry"):
        return request.key, b"", 0
    if request.key:
        raise InvalidOperation("a request must name a key or an entry, not both")
    return request.entry.key, request.entry.collection, _IN_COLLECTION


def _storage_key(space: Keyspace, key: bytes, collection: bytes, flags: int) -> StorageKey:
    """Return what a key is stored under."""
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise InvalidOperation(f"key must be 1 to {KEY_BYTES_MAX:,} bytes, got {len(key):,}")
    if not flags & _IN_COLLECTION and not collection:
        return encode_key(space.name, key, life=space.life)
    if not (flags & _IN_COLLECTION and collection):  # older nodes see nothing but the flag
        raise InvalidOperation(
            "a collection entry requires both a collection name and the flag IN_COLLECTION"
        )
    if (size := len(collection) + len(key)) > KEY_BYTES_MAX:
        limit = f"{KEY_BYTES_MAX:,} bytes"
        raise InvalidOperation(
            f"a collection name and its entry key together must be at most {limit}, got {size:,}"
        )
    return encode_key(space.name, collection, key, life=space.life)


def _check_generation(keyspace: Keyspace, generation: int) -> None:
    """Raises: Refused, if a write is meant for another keyspace of the same name."""
    if generation != keyspace.life + 1:
        text = f"keyspace {keyspace.name!r} was dropped and created again since this write began"
        raise InvalidOperation(text, ErrorCode.UNKNOWN_KEYSPACE)


def _check_numbers(name: str, asked: int, keyspace: Keyspace, flags: int) -> None:
    if asked > keyspace.n:
        raise InvalidOperation(f"{name} must be 1 to {keyspace.n}, got {asked}")
    if flags & ~_FLAGS:
        raise InvalidOperation(f"flags {flags} are not known here")


def _failure(op_id: int, refused: InvalidOperation, outcome: Outcome) -> Failure:
    return Failure(op_id, refused.code, outcome, str(refused), 0, ())
