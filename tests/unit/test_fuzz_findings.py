"""Faults that the harnesses in tests/soak/fuzz exposed, each reduced to its cause."""

from __future__ import annotations

import pytest

from kvnode.core.constants import VOTES_MAX
from kvnode.core.versions import context as contexts
from kvnode.core.versions.dvvset import Context, Dot
from kvnode.core.versions.layout import HEAD, VOTE, VOTE_HEAD, metadata_end
from kvnode.core.versions.record import DamagedRecord, decode, encode, verify
from kvnode.core.versions.touch_note import TouchNote, with_note
from kvnode.runtime.clients.request_codec import decode_failure
from kvproto import kv_pb2
from kvproto.text.address import read_address
from kvproto.transport.frames import END_STREAM, PREFACE, Kind, ProtocolError, frame
from kvproto.transport.http2 import Connection
from tests.soak.fuzz.targets.record import resealed
from tests.support.core.fast_writes import fast_accept, fast_write
from tests.support.core.replica import ReplicaRig
from tests.unit.core.builders import (
    CLUSTER_KEY,
    KEY,
    dot,
    put,
    record,
    replica_write,
    stamp,
    version,
    write_id,
)
from tests.unit.runtime.builders import validator

MESSAGE = b"\0\0\0\0\x01x"


def requesting_client():
    client = Connection()
    client.open_request("/test.T/Call", "node:1")
    return client


@pytest.mark.parametrize("cut", [0, 12])
def test_client_ignores_messages_after_the_end_of_the_stream(cut):
    client = requesting_client()
    data = frame(Kind.DATA, END_STREAM, 1, MESSAGE) + frame(Kind.DATA, 0, 1, MESSAGE)
    assert client.receive(data[:cut]) + client.receive(data[cut:]) == [b"x"]


def test_a_server_refuses_data_after_the_end_of_the_stream():
    client, server = requesting_client(), Connection()
    client.finish()
    server.receive(b"".join(client.out).removeprefix(PREFACE))
    with pytest.raises(ProtocolError):
        server.receive(frame(Kind.DATA, 0, 1, MESSAGE))


def test_a_peer_may_report_a_delay_that_overflows_in_microseconds():
    failure = kv_pb2.Failure(replies=[kv_pb2.Reply(node="n1", answer="absent", after_ms=1e308)])
    assert decode_failure(failure, validator()).replies[0].after_us == 0


def test_leading_zeros_do_not_hide_a_port_that_is_too_large():
    assert read_address("node:0007001") == "node:7001"
    with pytest.raises(ValueError, match="the port must be"):
        read_address("node:0700100")


def test_a_context_that_claims_more_single_dots_than_it_has_pairs_is_refused():
    body = b"\x01\x03\x00" + bytes(32)
    with pytest.raises(contexts.ForgedContext):
        contexts.open_context(CLUSTER_KEY, KEY, body + contexts._mac(CLUSTER_KEY, KEY, body))


def test_fast_path_leaves_a_counter_of_zero_out_of_a_context():
    assert fast_write(put(seen=Context({7: 0})), None, Dot(1, 1), 1) is not None


def with_votes(*owners):
    data = encode(KEY, record(version("a1")))
    end = metadata_end(data)
    votes = VOTE_HEAD.pack(0, len(owners)) + b"".join(VOTE.pack(owner, 0) for owner in owners)
    return resealed(KEY, data[:end] + votes + data[end + VOTE_HEAD.size :])


def test_fast_path_neither_accepts_nor_creates_a_record_with_too_many_votes():
    with pytest.raises(DamagedRecord):
        verify(KEY, with_votes(*range(VOTES_MAX + 1)))
    assert fast_accept(KEY, None, with_votes(*range(VOTES_MAX)), VOTES_MAX) is None
    assert fast_accept(KEY, None, with_votes(*range(VOTES_MAX - 1)), VOTES_MAX) is not None


@pytest.mark.parametrize("owner", [1, 2, 4])
def test_fast_path_sorts_votes_that_are_out_of_order(owner):
    votes = decode(KEY, fast_accept(KEY, None, with_votes(3, 1), owner)).votes
    assert [vote.owner for vote in votes] == sorted({1, 3, owner})


def test_fast_path_declines_a_context_that_lists_an_actor_twice():
    held = encode(KEY, record(version("a5")))
    sent = bytearray(encode(KEY, record(version("c1"), seen=Context({1: 5, 2: 1, 3: 1}))))
    sent[HEAD.size + 16] = 1
    sent = resealed(KEY, bytes(sent))
    assert fast_accept(KEY, held, sent, 1) is None


def test_a_retried_put_that_was_touched_meanwhile_keeps_the_votes_of_the_replica():
    held = encode(KEY, record(version("a1"), votes=((3, "a1"),)))
    note = with_note(b"", TouchNote(*dot("a1"), stamp(3)))
    touched = version("a2", b"a1", write_id=write_id("a1"), extension=note)
    sent = encode(KEY, record(touched, votes=((1, "a2"),)))
    assert fast_accept(KEY, held, sent, 2) is None
    repaired = decode(KEY, fast_accept(KEY, held, sent, None))
    assert repaired == record(touched, votes=((1, "a2"), (3, "a2")))


def test_fast_path_declines_a_version_whose_counter_is_zero():
    rig = ReplicaRig()
    rig.begin()
    sent = record(version("a0"), seen=Context({1: 1}))
    assert not rig.replica.accept_single(replica_write(sent, "a0"))
