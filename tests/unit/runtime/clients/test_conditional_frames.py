"""Conditional operations in frames: validation, permissions, large results, metrics and spans."""

from __future__ import annotations

import os

import pytest

from kvnode.core.base.batch import Family
from kvnode.core.messages.events import (
    ClientOps,
    ErrorCode,
    Failure,
    Outcome,
    PutResult,
    ReplicaRead,
    SessionId,
)
from kvnode.core.ring.rights import Right, Role, User
from kvnode.core.ring.topology import Keyspace
from kvnode.core.turns.prefetch import PrefetchKeys
from kvnode.runtime.clients.latencies import Latencies, PendingOperations
from kvnode.runtime.clients.pipeline import payload, shortened
from kvnode.runtime.clients.request_codec import decode_puts, encode_forwards
from kvnode.runtime.disk.staging import ends_of
from kvnode.runtime.peers import inbound, link
from kvnode.runtime.pump import wall_ms
from kvnode.runtime.tracing import Tracing
from kvproto import kv_pb2, peer_pb2
from kvproto.formats.conditional import (
    NUMBER_MIN,
    Action,
    Condition,
    ConditionalResult,
    Verdict,
    encode_request,
    encode_result,
)
from kvproto.formats.conditional import ConditionalRequest as Request
from kvproto.formats.parts import Manifest
from kvproto.formats.traces import pack
from tests.support.fakes.spans import Spans
from tests.unit.core.builders import KEY, topology
from tests.unit.runtime.builders import HERE, propagated, validator
from tests.unit.runtime.clients.builders import JUDGE, UnreadStream, calling

READ, PUT, DELETE, ADD = Action
MANIFEST = Manifest(size=2 << 20, part_bytes=1 << 19, name=bytes(32))
LARGE = bytes(200_000)


def puts_of(*requests, key=b"k", flags=0, **columns):
    count = len(requests)
    return kv_pb2.Puts(
        id=range(1, count + 1),
        key=[key] * count,
        value=map(encode_request, requests),
        write_id=[os.urandom(16) for _ in requests],
        timestamp=[wall_ms() << 16] * count,
        flags=[kv_pb2.PUT_CONDITIONAL | flags] * count,
        **columns,
    )


def result_of(verdict, value, number=1):
    return PutResult(number, b"", (1,), 0, 0, encode_result(ConditionalResult(verdict, 7, value)))


@pytest.mark.parametrize(
    ("puts", "message"),
    [
        (puts_of(Request(READ, Condition.PRESENT)), "READ takes no condition"),
        (puts_of(Request(READ, ttl_ms=1)), "READ takes no TTL"),
        (puts_of(Request(DELETE, value=b"v")), "DELETE takes no value"),
        (puts_of(Request(DELETE, Condition.ABSENT)), "no effect with the condition IF_ABSENT"),
        (puts_of(Request(ADD, value=b"1")), "ADD takes no value"),
        (puts_of(Request(PUT, amount=1)), "PUT takes no amount"),
        (puts_of(Request(PUT, version=7)), "requires the condition IF_VERSION, got CONDITION_NONE"),
        (puts_of(Request(PUT, Condition.VERSION)), "IF_VERSION requires a version"),
        (puts_of(Request(DELETE, keep_ttl=True)), "ACTION_DELETE takes no keep_ttl"),
        (
            puts_of(Request(PUT, Condition.PRESENT, expected=b"x")),
            "requires the condition IF_EQUALS",
        ),
        (puts_of(Request(PUT, value=bytes(101))), "value must be at most 100 bytes, got 101"),
        (puts_of(Request(PUT, Condition.EQUALS, expected=bytes(101))), "expected value must be"),
        (puts_of(Request(PUT, value=MANIFEST.encoded())), "manifest of a large value"),
        (puts_of(Request(READ), key=next(MANIFEST.keys(b"k"))), "parts of large values"),
        (puts_of(Request(PUT), key=MANIFEST.card(b"k")), "reserved for the parts"),
        (puts_of(Request(PUT), expires_ms=[5]), "expires_ms must be 0"),
        (puts_of(Request(PUT), flags=kv_pb2.PUT_DELETE), "cannot combine the flags 130"),
        (puts_of(Request(PUT), flags=kv_pb2.PUT_EXPLICIT), "cannot combine the flags"),
    ],
)
def test_a_senseless_request_is_rejected_with_the_reason(puts, message):
    writes, (failure,) = decode_puts(validator(value_bytes=100), puts, [])
    assert (writes, *failure[1:3]) == ([], ErrorCode.INVALID_REQUEST, Outcome.NOT_APPLIED)
    assert message in failure.message


def test_two_values_of_the_largest_size_are_accepted_and_forwarded_unchanged():
    checks = validator(topology(keyspaces=[Keyspace(name="default", ttl_s=9)]), value_bytes=100)
    request = Request(PUT, Condition.EQUALS, b"n" * 100, expected=b"o" * 100, is_first=True)
    writes, _ = decode_puts(checks, puts_of(request), [])
    forwards = peer_pb2.Forwards()
    encode_forwards(checks, forwards, writes)
    (write,), _ = decode_puts(checks, forwards.puts, forwards.keyspaces, is_forwarded=True)
    assert write.operation.request == request


@pytest.mark.parametrize(
    ("roles", "allowed"),
    [([Role.READ], [READ]), ([Role.WRITE], []), ([Role.READ, Role.WRITE], [*Action])],
)
def test_a_read_needs_the_read_right_and_all_other_actions_need_both(roles, allowed):
    def permitted(**name):
        writes, failures = decode_puts(JUDGE, puts_of(*map(Request, Action), **name), [])
        assert {each.code for each in failures} <= {ErrorCode.PERMISSION_DENIED}
        return [write.operation.request.action for write in writes]

    entry = {"flags": kv_pb2.IN_COLLECTION}
    with calling(User(name="ada", rights=tuple(Right(role, "default", b"a:") for role in roles))):
        assert permitted(key=b"a:1") == allowed
        assert permitted(key=b"b:1", collection=[b"a:jobs"] * 4, **entry) == allowed
        assert permitted(key=b"b:1") == []
        assert permitted(key=b"a:1", collection=[b"b:jobs"] * 4, **entry) == []


@pytest.mark.parametrize("size_of", [link.payload, lambda result: payload([result])])
def test_the_value_in_a_result_counts_against_send_queues(size_of):
    assert size_of(result_of(Verdict.WON, LARGE)) > len(LARGE)


@pytest.mark.parametrize("shorten", [shortened, inbound._shortened], ids=["client", "peer"])
def test_a_full_queue_rejects_a_read_but_never_changes_the_verdict_of_a_write(shorten):
    rejection = shorten(result_of(Verdict.WON, LARGE))
    assert isinstance(rejection, Failure) and rejection.code is ErrorCode.OVERLOADED
    for verdict in (Verdict.FAILED, Verdict.UNRECORDED):
        assert shorten(result_of(verdict, LARGE)) == result_of(verdict, None)
    for kept in (
        result_of(Verdict.WON, None),
        result_of(Verdict.WON, b"%d" % NUMBER_MIN)._replace(context=bytes(1_000)),
        PutResult(1, b"", (1,), 0, 0, b"1" * 100),
        PutResult(1, b"", (1,), 0),
    ):
        assert shorten(kept) == kept


async def test_a_large_result_is_sent_on_the_bulk_stream():
    main, bulk = UnreadStream(), UnreadStream()
    main.stream.bulk = bulk.stream
    main.stream.expect(2)
    main.stream.push([result_of(Verdict.WON, LARGE, 1), result_of(Verdict.WON, b"v", 2)])
    await main.read()
    await bulk.read()
    assert [[each.id for each in one.received] for one in (main, bulk)] == [[2], [1]]


def test_only_the_new_value_is_staged_and_never_as_a_hint():
    def staged(request, *, is_replica=True):
        writes, _ = decode_puts(validator(), puts_of(request), [])
        needs = (
            PrefetchKeys([writes[0].key], [], []) if is_replica else PrefetchKeys([], [b"h"], [])
        )
        return [(each[0], each[2]) for each in ends_of(ClientOps(SessionId(1), (), writes), needs)]

    swap = Request(PUT, Condition.EQUALS, LARGE, expected=b"old" * 70_000)
    assert staged(swap) == [(Family.RECORDS, LARGE)]
    assert staged(swap, is_replica=False) == []
    assert staged(swap._replace(value=b"small")) == []


def test_conditional_reads_and_writes_have_latency_labels_and_spans_of_their_own():
    latencies, spans = Latencies(), Spans()
    latencies.tracing.begin_span = spans
    pending = PendingOperations(latencies)
    puts = puts_of(Request(READ), Request(PUT), Request(ADD))
    pending.begin(kv_pb2.PipelineRequest(puts=puts, trace=pack([(1, HERE), (2, HERE)])))
    pending.end([result_of(Verdict.WON, None, number) for number in (1, 2, 3)])
    counts = {name: sum(each.counts) for name, _, each in latencies if any(each.counts)}
    assert counts == {"get_latest": 1, "conditional": 2}
    assert [name for name, _, _ in spans.ended] == ["get_latest", "conditional"]


def test_a_round_carries_the_trace_of_any_operation_in_its_batch():
    tracing = Tracing(lambda _: None, {101: [(5, 1), (6, 1)], 102: [(5, 2)]}.get)
    tracing.begin(6, 1, "conditional", HERE)
    prepares = [ReplicaRead(number, KEY, 0, b"") for number in (101, 102)]
    assert propagated(tracing, *prepares) == {101: HERE}


def test_replicas_name_their_spans_after_the_paxos_phase():
    tracing, names = Tracing(lambda _: None), []
    tracing.begin_span = lambda name, _: names.append(name)
    frame = peer_pb2.PeerFrame(
        reads={"id": [1, 2], "ballot": [b"", b"ballot"]},
        writes={"id": [3, 4], "kind": [peer_pb2.WRITE, peer_pb2.PROPOSAL]},
        trace=pack((number, HERE) for number in (1, 2, 3, 4)),
    )
    tracing.on_peer_frame(2, frame)
    assert names == ["replica get", "replica prepare", "replica put", "replica accept"]
