"""Converts between protobuf frames and the core's operations, for clients and forwarding peers.

A frame holds its operations in columns (kvnode.runtime.clients.columns). The decoders return the
operations that are valid and permitted, and a failure for each other one. They raise
InvalidOperation only if the frame as a whole is malformed.

The operations of a frame usually share one keyspace and one timeout, so the decoders look those up
only when they change. An operation that names neither a level nor a region runs as `global`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial, reduce
from operator import attrgetter, or_

from kvnode.core.base.commits import has_commit
from kvnode.core.constants import FRAME_OPERATIONS_MAX
from kvnode.core.keys import decode_key
from kvnode.core.messages.events import (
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
from kvnode.core.ring.topology import Keyspace
from kvnode.core.typed_keys import MemberKey
from kvnode.core.versions.paxos_note import encode_rewrite_note, rewrite_note_of, without_paxos_note
from kvnode.core.versions.types.blob import BLOB
from kvnode.core.versions.types.table import TYPES
from kvnode.core.writes.conditional import Conditional
from kvnode.core.writes.increment import Increment
from kvnode.core.writes.join import Join
from kvnode.core.writes.operation import Operation
from kvnode.core.writes.put import Delete, Put
from kvnode.core.writes.rewrite import Rewrite, RewriteDelete
from kvnode.core.writes.touch import Touch
from kvnode.runtime.clients.columns import DIGESTS, GETS, PUTS, columns_of, named
from kvnode.runtime.clients.validation import (
    InvalidOperation,
    Validator,
    name_node,
    storage_key,
)
from kvproto import kv_pb2, peer_pb2
from kvproto.formats.conditional import MalformedConditional
from kvproto.formats.expiry import requested_expiry
from kvproto.formats.reasons import Reason, decode_reason
from kvproto.policy.counter_writers import is_total

_NO_TOTAL = "an increment request's value must be the client's running total, as a decimal integer"


def _increment(value: bytes, expires_ms: int) -> Increment:
    if not is_total(value):
        raise InvalidOperation(_NO_TOTAL)
    return Increment(value, expires_ms)


def _touch(value: bytes, expires_ms: int) -> Touch:
    if value:
        raise InvalidOperation("a touch request only renews a TTL, so it must have no value")
    return Touch(expires_ms)


def _conditional(value: bytes, expires_ms: int) -> Conditional:
    if expires_ms:
        raise InvalidOperation(
            "a conditional operation takes its TTL from its request, so expires_ms must be 0"
        )
    try:
        return Conditional.decode(value)
    except MalformedConditional as exc:
        raise InvalidOperation(str(exc)) from exc


def _join(value: bytes, _: int) -> Join:
    if not value or not TYPES.get(value[0], BLOB).is_convergent:
        raise InvalidOperation("a join must name a convergent value type that this node knows")
    return Join(value)


def _rewrite(kind: type[Rewrite], value: bytes, _: int) -> Rewrite:
    try:
        return kind(rewrite_note_of(value), without_paxos_note(value))
    except ValueError as exc:
        raise InvalidOperation(str(exc)) from exc


def _forwarded_value(operation: Operation) -> bytes:
    if isinstance(operation, Rewrite):
        return encode_rewrite_note(operation.note) + operation.value
    return operation.value


_OPERATIONS: tuple[tuple[int, type[Operation], Callable[[bytes, int], Operation]], ...] = (
    (0, Put, Put),
    (kv_pb2.PUT_EXPLICIT, Put, partial(Put, is_explicit=True)),
    (kv_pb2.PUT_DELETE, Delete, lambda *_: Delete()),
    (kv_pb2.PUT_DELETE | kv_pb2.PUT_EXPLICIT, Delete, lambda *_: Delete(is_explicit=True)),
    (kv_pb2.PUT_INCREMENT, Increment, _increment),
    (kv_pb2.PUT_TOUCH, Touch, _touch),
    (kv_pb2.PUT_CONDITIONAL, Conditional, _conditional),
    (kv_pb2.PUT_JOIN, Join, _join),
    (kv_pb2.PUT_REWRITE, Rewrite, partial(_rewrite, Rewrite)),
    (kv_pb2.PUT_REWRITE | kv_pb2.PUT_DELETE, RewriteDelete, partial(_rewrite, RewriteDelete)),
)
"""Each write operation's flags, its type, and how it is built from a value and an expiry."""

# These are copied because an attribute of the generated module is slow to look up.
_IN_COLLECTION, _EXPLICIT = int(kv_pb2.IN_COLLECTION), int(kv_pb2.PUT_EXPLICIT)
_CONDITIONAL = int(kv_pb2.PUT_CONDITIONAL)
_NODES_ONLY = int(kv_pb2.PUT_JOIN | kv_pb2.PUT_REWRITE)
_DIRECT, _EXPLAIN = int(kv_pb2.GET_DIRECT), int(kv_pb2.GET_EXPLAIN)

_BUILDERS = {flags: build for flags, _, build in _OPERATIONS}
_FLAGS_OF = {kind: flags & ~_EXPLICIT for flags, kind, _ in _OPERATIONS}
_WRITE_FLAGS = reduce(or_, _BUILDERS)
_KEY_FLAGS = _WRITE_FLAGS | _DIRECT | _EXPLAIN
"""All the flags that this node accepts on a plain key."""


def decode_gets(
    validator: Validator,
    columns: kv_pb2.Gets,
    keyspaces: Sequence[str],
    *,
    epoch: int = 0,
    keyspace_epochs: Sequence[int] = (),
    region: str = "",
) -> tuple[list[ClientGet], list[Failure]]:
    """Decode the reads of a frame. They are direct only if the client's `epoch` is current."""
    gets: list[ClientGet] = []
    failures: list[Failure] = []
    spaces: dict[int, Keyspace] = {}
    last_timeout, deadline = -1, Instant(0)
    direct_epoch = epoch if epoch == validator.topology.epoch else 0
    rows = zip(*columns_of(columns, GETS), strict=True)
    peeks = {*columns.peeks[:FRAME_OPERATIONS_MAX]}
    for op_id, key, space, context, watermark, r, timeout, flags, collection, level in rows:
        if timeout != last_timeout:
            last_timeout, deadline = timeout, validator.deadline(timeout)
        try:
            if space not in spaces:
                spaces[space] = _keyspace_at(validator, space, keyspaces, keyspace_epochs)
            if collection or flags & ~_KEY_FLAGS:
                _check_entry_flags(flags, collection)
            gets.append(
                validator.build_get(
                    op_id, spaces[space], key, collection, r, deadline, context, watermark,
                    flags & _EXPLAIN != 0, direct_epoch if flags & _DIRECT else 0,
                    validator.scope(spaces[space], level, region, r) if level or region else None,
                    is_use=op_id not in peeks,
                )
            )  # fmt: skip
        except InvalidOperation as exc:
            failures.append(Failure(op_id, exc.code, Outcome.NONE, str(exc), 0, (), exc.reason))
    return validator.authorize(gets, failures), failures


def decode_digests(
    validator: Validator, columns: kv_pb2.Digests, keyspaces: Sequence[str], *, epoch: int
) -> tuple[list[ClientDigest], list[DigestResult]]:
    """Decode the digest reads of a frame.

    A read that is invalid, not permitted or from another epoch gets an empty digest instead of a
    failure. The node that receives the matching get reports the error.
    """
    reads: list[ClientDigest] = []
    results: list[DigestResult] = []
    spaces: dict[int, Keyspace] = {}
    ids, *others = columns_of(columns, DIGESTS)
    if epoch != validator.topology.epoch:
        return [], [DigestResult(op_id, 0) for op_id in ids]
    for op_id, key, space, collection in zip(ids, *others, strict=True):
        try:
            if space not in spaces:
                spaces[space] = validator.keyspace(named(keyspaces, space))
            stored_key = storage_key(spaces[space], key, collection)
            reads.append(ClientDigest(op_id, stored_key, spaces[space], epoch))
        except InvalidOperation:
            results.append(DigestResult(op_id, 0))
    return validator.authorize_digests(reads, results), results


def decode_puts(
    validator: Validator,
    columns: kv_pb2.Puts,
    keyspaces: Sequence[str],
    *,
    is_forwarded: bool = False,
    keyspace_epochs: Sequence[int] = (),
    region: str | list[str] = "",
) -> tuple[list[ClientWrite], list[Failure]]:
    """Decode the writes of a frame. `region` is that of the whole frame, or of each write.

    The expiry of a forwarded write is final, because its sender has applied the default TTL. A
    conditional operation has no expiry until its proposer computes one.
    """
    writes: list[ClientWrite] = []
    failures: list[Failure] = []
    spaces: dict[int, Keyspace] = {}
    last_timeout, deadline = -1, Instant(0)
    table = columns_of(columns, PUTS)
    count, keep_expiry = len(table[0]), {*columns.keep_expiry[:FRAME_OPERATIONS_MAX]}
    regions = [region] * count if isinstance(region, str) else region
    if len(regions) != count:
        raise InvalidOperation(f"column region has {len(regions)} entries for {count} operations")
    for (
        op_id, key, space, value, context, write_id, timestamp, expires_ms, w, timeout, flags,
        collection, generation, level, place,
    ) in zip(*table, regions, strict=True):  # fmt: skip
        if timeout != last_timeout:
            last_timeout, deadline = timeout, validator.deadline(timeout)
        try:
            if space not in spaces:
                spaces[space] = _keyspace_at(validator, space, keyspaces, keyspace_epochs)
            if collection or flags & ~_KEY_FLAGS:
                _check_entry_flags(flags, collection)
            if (build := _BUILDERS.get(flags & _WRITE_FLAGS)) is None:
                raise InvalidOperation(f"a write cannot combine the flags {flags & _WRITE_FLAGS}")
            if is_forwarded and collection:
                key = MemberKey(key)
            elif build is _increment and b"." in value:  # Only the fields of hashes have fractions.
                raise InvalidOperation(_NO_TOTAL)
            elif flags & _NODES_ONLY and not is_forwarded:
                raise InvalidOperation(
                    f"flags {flags} are reserved for nodes", reason=Reason.UNSUPPORTED_FLAGS
                )
            if is_forwarded and w > spaces[space].n:
                # The sender may have filled in the default w of the earlier n, so the caller
                # has made no mistake and can retry.
                text = "the keyspace's replication factor changed while the write was forwarded"
                raise InvalidOperation(text, ErrorCode.UNAVAILABLE)
            is_final = is_forwarded and not flags & _CONDITIONAL
            operation = build(value, requested_expiry(expires_ms) if is_final else expires_ms)
            if type(operation) is Increment:
                operation.prefers_first_replica = not is_forwarded
                if spaces[space].flushed and not generation:
                    operation.suspect(write_id)
            elif op_id in keep_expiry and type(operation) is Put:
                operation.keeps_expiry = True
            writes.append(
                validator.build_write(
                    op_id, spaces[space], key, collection, w, deadline, context, write_id,
                    timestamp, generation, operation,
                    validator.scope(spaces[space], level, place, w) if level or place else None,
                )
            )  # fmt: skip
        except InvalidOperation as exc:
            failures.append(
                Failure(op_id, exc.code, Outcome.NOT_APPLIED, str(exc), 0, (), exc.reason)
            )
    return validator.authorize(writes, failures), failures


def _keyspace_at(
    validator: Validator, index: int, names: Sequence[str], epochs: Sequence[int]
) -> Keyspace:
    """Return the keyspace at an index of a frame's table, or raise InvalidOperation."""
    return validator.keyspace(named(names, index), epochs[index] if index < len(epochs) else 0)


def _check_entry_flags(flags: int, collection: bytes) -> None:
    """Raise InvalidOperation unless the flags are valid for an entry of this collection."""
    if flags & ~(_KEY_FLAGS | _IN_COLLECTION):
        raise InvalidOperation(f"flags {flags} are not known here", reason=Reason.UNSUPPORTED_FLAGS)
    if not (flags & _IN_COLLECTION and collection):
        raise InvalidOperation(
            "a collection entry requires both a collection name and the flag IN_COLLECTION"
        )


_forwarded_columns = attrgetter(
    "id", "keyspace", "key", "flags", "value", "expires_ms", "context", "write_id", "timestamp",
    "w", "timeout_ms",
)  # fmt: skip


def encode_forwards(
    validator: Validator, message: peer_pb2.Forwards, writes: Sequence[ClientWrite]
) -> None:
    """Fill a peer frame with the writes that its receiver is to coordinate."""
    now, columns = validator.now_us(), message.puts
    keyspaces: dict[str, int] = {}
    rows = []
    for write in writes:
        operation = write.operation
        _, name, entry = decode_key(write.key)
        if type(operation) is Put and operation.keeps_expiry:
            columns.keep_expiry.append(write.id)
        flags = _FLAGS_OF[type(operation)] | operation.is_explicit * _EXPLICIT
        rows.append((
            write.id, keyspaces.setdefault(write.keyspace.name, len(keyspaces)), entry or name,
            flags | _IN_COLLECTION if entry else flags, _forwarded_value(operation),
            operation.expires_ms, validator.signed_context(write), write.write_id, write.timestamp,
            write.w if write.scope is None else write.scope.needed,
            max(1, (write.deadline_us - now) // 1_000), name if entry else b"",
        ))  # fmt: skip
    *required, collections = zip(*rows, strict=True)
    for column, values in zip(_forwarded_columns(columns), required, strict=True):
        column.extend(values)
    message.keyspaces.extend(keyspaces)
    if any(scopes := [write.scope for write in writes]):
        message.region.extend([scope.region if scope else "" for scope in scopes])
        columns.consistency.extend([scope.level or "" if scope else "" for scope in scopes])
    times, admitted, _ = zip(*[write.moment for write in writes], strict=True)
    if any(times) or any(admitted):
        message.at_ms.extend(times)
        message.admitted.extend(admitted)
    if has_commit(writes):
        message.commit.extend([write.commit for write in writes])
    if any(collections):
        columns.collection.extend(collections)
    # A counter writer's total is valid in only one generation of its keyspace.
    if any(type(write.operation) is Increment for write in writes):
        columns.generation.extend(map(_generation_of, writes))


def _generation_of(write: ClientWrite) -> int:
    """Return a write's `generation` column, which is 0 if its writer's generation is unknown."""
    is_unknown = type(write.operation) is Increment and write.operation.suspect_writer
    return 0 if is_unknown else write.keyspace.generation + 1


def encode_failure(failure: Failure, validator: Validator) -> kv_pb2.Failure:
    """Encode a failure, in which nodes are then named by their ids."""
    return kv_pb2.Failure(
        id=failure.id,
        code=int(failure.code),  # type: ignore[arg-type]
        outcome=int(failure.outcome),  # type: ignore[arg-type]
        message=failure.message,
        reason=failure.reason.value,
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
    """Decode the failure of a forwarded write."""
    replies = []
    for reply in message.replies:
        member = validator.topology.member(reply.node)
        number = 0 if member is None else member.number
        scaled = reply.after_ms * 1_000  # Even a finite number can overflow here.
        after_us = int(scaled) if math.isfinite(scaled) else 0
        replies.append(ReplyReport(number, reply.answer, after_us))
    try:
        code, outcome = ErrorCode(message.code), Outcome(message.outcome)
    except ValueError:  # The code is from a newer release, so the write may have been applied.
        code, outcome = ErrorCode.UNCERTAIN, Outcome.UNCERTAIN
    reason = decode_reason(message.reason)
    return Failure(
        message.id, code, outcome, message.message, message.retry_after_ms, tuple(replies), reason
    )
