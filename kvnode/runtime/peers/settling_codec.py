"""Encodes and decodes the messages with which replicas permanently resolve (settle) conflicts.

Settling a conflict logs the losing siblings and then removes them. Each kind of message has its own
repeated field, with one row per message.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import assert_never

from kvnode.core.constants import LOG_HANDOFF_ENTRIES, SIBLINGS_MAX
from kvnode.core.keys import StorageKey, is_storage_key
from kvnode.core.messages.background import (
    Fence,
    KeepLosers,
    LoggedResponse,
    LogLosers,
    Prune,
    PrunedResponse,
    SettleRequest,
    SettleResponse,
    StateRequest,
    StateResponse,
)
from kvnode.core.versions.dvvset import Dot
from kvproto import peer_pb2

_RULE_MAX = 1_000


class BadSettling(Exception):
    """A peer sent a malformed conflict resolution message."""


def encode_settle_requests(rows: peer_pb2.SettleAsks, requests: Sequence[SettleRequest]) -> None:
    """Add conflict resolution requests to a frame."""
    for request in requests:
        match request:
            case StateRequest(number, key, epoch, digest):
                rows.states.add(id=number, key=key, epoch=epoch, digest=digest)
            case LogLosers():
                rows.logs.add(
                    id=request.id,
                    key=request.key,
                    fence=_fence(request.fence),
                    time_ms=request.time_ms,
                    winner=_dots((request.winner,)),
                    losers=_dots(request.losers),
                    rule=request.rule,
                )
            case Prune(number, key, fence, losers):
                rows.prunes.add(id=number, key=key, fence=_fence(fence), losers=_dots(losers))
            case KeepLosers(number, entries):
                names, values = ([entry[at] for entry in entries] for at in (0, 1))
                rows.keeps.add(id=number, name=names, value=values)
            case _:
                assert_never(request)


def decode_settle_requests(rows: peer_pb2.SettleAsks) -> list[SettleRequest]:
    """Return the conflict resolution requests of a frame.

    Raises:
        BadSettling: A key, a version id (dot) or the text of a resolution rule is invalid.
    """
    requests: list[SettleRequest] = [
        StateRequest(row.id, _key(row.key), row.epoch, row.digest) for row in rows.states
    ]
    requests += [_decode_log(row) for row in rows.logs]
    requests += [
        Prune(row.id, _key(row.key), _decode_fence(row.fence), _decode_dots(row.losers))
        for row in rows.prunes
    ]
    requests += [_decode_keep(row) for row in rows.keeps]
    return requests


def encode_settle_responses(
    rows: peer_pb2.SettleTells, responses: Sequence[SettleResponse]
) -> None:
    """Add conflict resolution responses to a frame."""
    for response in responses:
        match response:
            case StateResponse():
                rows.states.add(
                    id=response.id,
                    known=response.is_known,
                    incarnation=response.actor,
                    same=response.is_same,
                    record=response.record,
                )
            case LoggedResponse(number, is_done):
                rows.logged.add(id=number, done=is_done)
            case PrunedResponse(number, is_done):
                rows.pruned.add(id=number, done=is_done)
            case _:
                assert_never(response)


def decode_settle_responses(rows: peer_pb2.SettleTells) -> list[SettleResponse]:
    """Return the conflict resolution responses of a frame."""
    responses: list[SettleResponse] = [
        StateResponse(row.id, row.known, row.incarnation, row.same, row.record)
        for row in rows.states
    ]
    responses += [LoggedResponse(row.id, row.done) for row in rows.logged]
    responses += [PrunedResponse(row.id, row.done) for row in rows.pruned]
    return responses


def payload(message: SettleRequest | SettleResponse) -> int:
    """Return the approximate size of a message in a frame, in bytes."""
    match message:
        case StateRequest():
            return len(message.key)
        case LogLosers() | Prune():
            return len(message.key) + 32 + 16 * len(message.losers)
        case KeepLosers():
            return sum(len(name) + len(value) for name, value in message.entries)
        case StateResponse():
            return len(message.record)
        case LoggedResponse() | PrunedResponse():
            return 0
        case _:
            assert_never(message)


def _decode_log(row: peer_pb2.LogLosers) -> LogLosers:
    winner = _decode_dots(row.winner)
    if len(winner) != 1 or len(row.rule) > _RULE_MAX:
        raise BadSettling(
            "a conflict must have exactly one winner, and the name of the rule that chose it "
            f"must have at most {_RULE_MAX} characters"
        )
    return LogLosers(
        row.id,
        _key(row.key),
        _decode_fence(row.fence),
        row.time_ms,
        winner[0],
        _decode_dots(row.losers),
        row.rule,
    )


def _decode_keep(row: peer_pb2.KeepLosers) -> KeepLosers:
    names = [*row.name]
    if (
        len(names) != len(row.value)
        or len(names) > LOG_HANDOFF_ENTRIES
        or names != sorted({*names})
    ):
        raise BadSettling(
            f"a batch of conflict log entries has {len(names)} keys and {len(row.value)} values; "
            "it must have one value per key, and at most "
            f"{LOG_HANDOFF_ENTRIES:,} keys, sorted and distinct"
        )
    return KeepLosers(row.id, tuple(zip(names, row.value, strict=True)))


def _key(data: bytes) -> StorageKey:
    if not is_storage_key(data):
        raise BadSettling("a key is not in the storage key format")
    return StorageKey(data)


def _fence(fence: Fence) -> peer_pb2.Fence:
    return peer_pb2.Fence(epoch=fence.epoch, incarnation=fence.actor, digest=fence.digest)


def _decode_fence(fence: peer_pb2.Fence) -> Fence:
    return Fence(fence.epoch, fence.incarnation, fence.digest)


def _dots(dots: Iterable[Dot]) -> peer_pb2.Dots:
    pairs = list(dots)
    return peer_pb2.Dots(actor=[dot.actor for dot in pairs], counter=[dot.counter for dot in pairs])


def _decode_dots(dots: peer_pb2.Dots) -> tuple[Dot, ...]:
    if len(dots.actor) != len(dots.counter) or len(dots.actor) > SIBLINGS_MAX:
        raise BadSettling(
            f"a list of version ids from a peer has {len(dots.actor)} node ids and "
            f"{len(dots.counter)} counters; expected equally many, and at most {SIBLINGS_MAX}"
        )
    return tuple(map(Dot, dots.actor, dots.counter))
