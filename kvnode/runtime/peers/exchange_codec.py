"""Encodes and decodes the anti-entropy messages between replicas.

Each kind of message has its own repeated field, with one row per message and columns inside a row.
A message with inconsistent or oversized columns is rejected.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar, assert_never

from kvnode.core.jobs.antientropy.closing import PAXOS_REPORT_BYTES
from kvnode.core.keys import Partition, StorageKey, is_storage_key
from kvnode.core.messages.background import (
    ContactReport,
    ContactRequest,
    EvictKeys,
    ExchangeRequest,
    ExchangeResponse,
    HashesRequest,
    HashesResponse,
    KeysRequest,
    KeysResponse,
    KeysUsed,
    PartitionRoot,
    RootComparison,
    RootResult,
    RootsRequest,
    RootsResponse,
    SpaceReport,
    TakeOver,
    Victim,
)
from kvnode.core.messages.journal import JournalCopy, JournalRequest, JournalResponse, JournalWake
from kvnode.core.messages.scans import SliceRequest, SliceResponse
from kvnode.core.replica.lost_ranges import decode_report
from kvnode.core.versions.record import Encoded
from kvnode.runtime.peers.journal_codec import (
    decode_journal_copy,
    decode_journal_filter,
    decode_journal_request,
    decode_journal_response,
    encode_journal_copy,
    encode_journal_filter,
    encode_journal_request,
    encode_journal_response,
)
from kvnode.runtime.peers.slice_codec import (
    decode_slice,
    decode_slice_request,
    encode_slice,
    encode_slice_request,
)
from kvproto import peer_pb2

ItemT = TypeVar("ItemT")
_Request = (
    ExchangeRequest
    | SliceRequest
    | JournalRequest
    | JournalCopy
    | KeysUsed
    | EvictKeys
    | SpaceReport
    | ContactRequest
)
_Response = ExchangeResponse | SliceResponse | JournalResponse | JournalWake | ContactReport
_VERDICTS = tuple(RootComparison)
_LIST_MAX = 65_536
"""The most entries that one list in a frame may have."""


class BadExchange(Exception):
    """A peer sent a malformed anti-entropy message."""


def encode_exchange_requests(columns: peer_pb2.ExchangeAsks, requests: Sequence[_Request]) -> None:
    """Add anti-entropy, scan and journal requests to a frame."""
    for request in requests:
        match request:
            case RootsRequest(number, lines):
                columns.roots.add(
                    id=number,
                    partition=[line.partition for line in lines],
                    root=[line.root for line in lines],
                    node_clock=[line.digest for line in lines],
                    proven=[line.is_proven for line in lines],
                    paxos=_encode_paxos(lines),
                )
            case HashesRequest(number, partition, groups):
                columns.hashes.add(id=number, partition=partition, group=groups)
            case KeysRequest(number, partition, start, end, limit, records, traces):
                rows = {"partition": partition, "start": start, "end": end, "limit": limit}
                columns.keys.add(id=number, records=records, traces=traces, **rows)
            case TakeOver(question, partition, report, is_proven):
                columns.take_over.add(
                    id=question, partition=partition, report=report, proven=is_proven
                )
            case SliceRequest():
                encode_slice_request(columns.keys.add(), request)
            case JournalRequest():
                encode_journal_request(columns.journals.add(), request)
            case JournalCopy():
                encode_journal_copy(columns.copies.add(), request)
            case SpaceReport(disk, keyspaces):
                columns.space.add(disk=disk, keyspaces=keyspaces)
            case ContactRequest(number):
                columns.contacts.append(number)
            case KeysUsed(hashes, ages_ms):
                columns.used.add(hash=hashes, age_ms=ages_ms)
            case EvictKeys(victims):
                names, times, sizes = zip(*victims, strict=True)
                columns.evict.add(key=names, written_ms=times, size=sizes)
            case _:
                assert_never(request)


def decode_exchange_requests(
    columns: peer_pb2.ExchangeAsks,
) -> list[_Request]:
    """Return the anti-entropy, scan and journal requests of a frame.

    Raises:
        BadExchange: The columns are inconsistent.
    """
    requests: list[_Request] = []
    for roots in columns.roots:
        paxos = _decode_paxos(roots.paxos, len(roots.partition))
        rows = _rows(roots.partition, roots.root, roots.node_clock, roots.proven, paxos)
        lines = tuple(PartitionRoot(Partition(p), *fields) for p, *fields in rows)
        requests.append(RootsRequest(roots.id, lines))
    requests += [
        HashesRequest(h.id, Partition(h.partition), _bounded(h.group)) for h in columns.hashes
    ]
    requests += [
        decode_slice_request(keys) if keys.HasField("slice") else _decode_keys_request(keys)
        for keys in columns.keys
    ]
    requests += [
        TakeOver(o.id, Partition(o.partition), o.report, o.proven) for o in columns.take_over
    ]
    requests += [KeysUsed(_bounded(each.hash), _bounded(each.age_ms)) for each in columns.used]
    requests += [SpaceReport(each.disk, _bounded(each.keyspaces)) for each in columns.space]
    requests += map(ContactRequest, _bounded(columns.contacts))
    requests += map(_decode_evict_keys, columns.evict)
    try:
        requests += map(decode_journal_request, columns.journals)
        requests += map(decode_journal_copy, columns.copies)
    except ValueError as exc:
        raise BadExchange(str(exc)) from exc
    return requests


def _decode_evict_keys(row: peer_pb2.EvictKeys) -> EvictKeys:
    _rows(row.key, row.written_ms, row.size)
    if not row.key or not all(map(is_storage_key, row.key)):
        raise BadExchange("a key to evict is missing or is not in the storage key format")
    return EvictKeys(tuple(map(Victim, map(StorageKey, row.key), row.written_ms, row.size)))


def _decode_keys_request(row: peer_pb2.AskKeys) -> KeysRequest:
    wanted = (Partition(row.partition), row.start, row.end, row.limit)
    return KeysRequest(row.id, *wanted, wants_records=row.records, wants_traces=row.traces)


def encode_exchange_responses(
    columns: peer_pb2.ExchangeTells, responses: Sequence[_Response]
) -> None:
    """Add anti-entropy, scan and journal responses to a frame."""
    for response in responses:
        match response:
            case RootsResponse(number, answers, keeps_nothing, epoch):
                columns.roots.add(
                    id=number,
                    epoch=epoch,
                    keeps_nothing=keeps_nothing,
                    partition=[answer.partition for answer in answers],
                    verdict=[answer.verdict for answer in answers],
                    proven=[answer.is_proven for answer in answers],
                    report=[answer.report for answer in answers],
                    paxos=_encode_paxos(answers),
                    with_traces=[answer.partition for answer in answers if answer.has_traces],
                    lost={answer.partition: answer.lost for answer in answers if answer.lost},
                )
            case HashesResponse(number, is_known, hashes):
                columns.hashes.add(id=number, known=is_known, hash=hashes)
            case KeysResponse():
                columns.keys.add(
                    id=response.id,
                    known=response.is_known,
                    key=response.keys,
                    hash=response.hashes,
                    last=response.is_last,
                    covered=response.covered,
                    record=response.records,
                    serves=response.is_busy,
                )
            case SliceResponse():
                encode_slice(columns.slices.add(), response)
            case JournalResponse():
                encode_journal_response(columns.journals.add(), response)
            case ContactReport(number, hints, healthy):
                columns.contacts.add(id=number, hints=hints, healthy=healthy)
            case JournalWake(wanted):
                encode_journal_filter(columns.wakes.add(), wanted)
            case _:
                assert_never(response)


def decode_exchange_responses(
    columns: peer_pb2.ExchangeTells,
) -> list[_Response]:
    """Return the anti-entropy, scan and journal responses of a frame.

    Raises:
        BadExchange: The columns are inconsistent or hold invalid values.
    """
    responses: list[_Response] = []
    for roots in columns.roots:
        paxos = _decode_paxos(roots.paxos, len(roots.partition))
        with_traces = {*roots.with_traces}
        traces = [partition in with_traces for partition in roots.partition]
        lost = [_checked_report(roots.lost.get(partition, b"")) for partition in roots.partition]
        rows = _rows(
            roots.partition, roots.verdict, roots.proven, roots.report, paxos, traces, lost
        )
        answers = tuple(
            RootResult(Partition(p), _verdict(verdict), *fields) for p, verdict, *fields in rows
        )
        responses.append(RootsResponse(roots.id, answers, roots.keeps_nothing, roots.epoch))
    responses += [
        HashesResponse(each.id, each.known, _bounded(each.hash)) for each in columns.hashes
    ]
    responses += [ContactReport(x.id, x.hints, _bounded(x.healthy)) for x in columns.contacts]
    for keys in columns.keys:
        listed, hashes = tuple(map(StorageKey, keys.key)), tuple(keys.hash)
        copies = tuple(map(Encoded, keys.record)), keys.serves
        _rows(listed, copies[0] or hashes)
        if not all(map(is_storage_key, listed)):
            raise BadExchange("a key is not in the storage key format")
        fields = keys.id, keys.known, listed, hashes, keys.last, keys.covered
        responses.append(KeysResponse(*fields, *copies))
    try:
        responses += map(decode_slice, columns.slices)
        responses += map(decode_journal_response, columns.journals)
        responses += map(JournalWake, map(decode_journal_filter, columns.wakes))
    except ValueError as exc:
        raise BadExchange(str(exc)) from exc
    return responses


def payload(message: _Request | _Response) -> int:
    """Return the approximate size of a message in a frame, in bytes."""
    match message:
        case RootsRequest(_, lines):
            return sum(24 + len(line.paxos) for line in lines)
        case RootsResponse(_, answers):
            return sum(16 + len(answer.report) + len(answer.paxos) for answer in answers)
        case TakeOver():
            return len(message.report)
        case EvictKeys():
            return sum(16 + len(victim.key) for victim in message.victims)
        case SpaceReport():
            return sum(map(len, message.keyspaces))
        case KeysUsed():
            return 4 * len(message.hashes) + 4 * len(message.ages_ms)
        case HashesResponse():
            return 8 * len(message.hashes)
        case KeysResponse():
            size = sum(map(len, message.keys)) + 8 * len(message.hashes)
            return size + sum(map(len, message.records))
        case SliceResponse():
            return (
                sum(map(len, message.keys))
                + 16 * len(message.keys)
                + sum(map(len, message.records))
            )
        case JournalResponse():
            return sum([24 + len(entry.key) for entry in message.entries])
        case JournalCopy():
            return sum([16 + len(block) for _, block in message.blocks])
        case JournalRequest() | JournalWake():
            return len(message.filter.head)
        case HashesRequest() | KeysRequest() | SliceRequest() | ContactRequest() | ContactReport():
            return 64
        case _:
            assert_never(message)


def _encode_paxos(rows: Sequence[PartitionRoot | RootResult]) -> list[bytes]:
    reports = [row.paxos for row in rows]
    return reports if any(reports) else []


def _decode_paxos(column: Sequence[bytes], rows: int) -> Sequence[bytes]:
    """Return the Paxos reports of a message. The column is empty if no row has any."""
    if not {*map(len, column)} <= {0, PAXOS_REPORT_BYTES}:
        raise BadExchange(f"a partition's Paxos state must have {PAXOS_REPORT_BYTES} bytes")
    return column or [b""] * rows


def _rows(*columns: Sequence[Any]) -> list[tuple[Any, ...]]:
    try:
        rows = list(zip(*columns, strict=True))
    except ValueError as exc:
        raise BadExchange(
            "an anti-entropy message has parallel lists of different lengths"
        ) from exc
    if len(rows) > _LIST_MAX:
        raise BadExchange(f"an anti-entropy message has a list of more than {_LIST_MAX:,} entries")
    return rows


def _checked_report(data: bytes) -> bytes:
    try:
        decode_report(data)
    except ValueError as exc:
        raise BadExchange("an anti-entropy message has a malformed list of lost ranges") from exc
    return data


def _bounded(column: Sequence[ItemT]) -> tuple[ItemT, ...]:
    if len(column) > _LIST_MAX:
        raise BadExchange(f"an anti-entropy message has a list of more than {_LIST_MAX:,} entries")
    return tuple(column)


def _verdict(number: int) -> RootComparison:
    if not 0 <= number < len(_VERDICTS):
        known = ", ".join(one.name for one in _VERDICTS)
        raise BadExchange(f"unknown Merkle root comparison result: {number} is not one of {known}")
    return _VERDICTS[number]
