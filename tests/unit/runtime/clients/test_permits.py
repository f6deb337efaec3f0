"""Permission checks during input validation."""

from __future__ import annotations

import pytest

from kvnode.core.messages.events import ErrorCode
from kvnode.runtime.clients.request_codec import (
    decode_digests,
    decode_gets,
    decode_puts,
)
from kvnode.runtime.clients.validation import InvalidOperation
from kvproto import kv_pb2
from tests.support.core.list_pages import list_of
from tests.unit.runtime.clients.builders import JUDGE, KNOWN, calling


def test_each_operation_of_a_frame_is_authorized_separately():
    keys = [b"a:1", b"b:1", b"a:2"]
    gets = kv_pb2.Gets(id=[1, 2, 3], key=keys, timeout_ms=[9] * 3)
    with calling():
        allowed, failures = decode_gets(JUDGE, gets, ["default"])
        assert [get.id for get in allowed] == [1, 3]
        assert [(each.id, each.code) for each in failures] == [(2, ErrorCode.PERMISSION_DENIED)]
    assert len(decode_gets(JUDGE, gets, ["default"])[0]) == 3  # without authentication


@pytest.mark.parametrize(
    ("words", "is_allowed"),
    [
        ({"prefix": b"a:"}, True),
        ({"prefix": b"a:7", "what": kv_pb2.LIST_ITEMS}, True),
        ({"collection": b"a:room"}, True),
        ({}, False),
        ({"prefix": b"a"}, False),
        ({"collection": b"room"}, False),
        ({"prefix": b"a:", "what": kv_pb2.LIST_RECORDS}, False),
        ({"prefix": b"\0kvnode.part\0"}, False),
    ],
    ids=str,
)
def test_scan_requires_read_permission_for_every_key_it_could_return(words, is_allowed):
    request = kv_pb2.ListRequest(**words)
    with calling():
        if is_allowed:
            list_of(JUDGE, request, 1_000)
        else:
            with pytest.raises(InvalidOperation, match="ada may not read") as caught:
                list_of(JUDGE, request, 1_000)
            assert caught.value.code is ErrorCode.PERMISSION_DENIED


def test_topology_for_clients_omits_the_users():
    assert JUDGE.topology.users == ()
    assert JUDGE.topology is JUDGE.topology
    assert JUDGE.topology.owner_numbers == KNOWN.owner_numbers


def test_writes_and_digest_reads_of_a_frame_are_authorized():
    keys = [b"a:1", b"b:1"]
    puts = kv_pb2.Puts(id=[1, 2], key=keys, write_id=[bytes(16)] * 2, timestamp=[1, 1])
    with calling():
        allowed, failures = decode_puts(JUDGE, puts, [])
        reads, empty = decode_digests(
            JUDGE, kv_pb2.Digests(id=[1, 2], key=keys), [], epoch=KNOWN.epoch
        )
    assert (allowed, [each.code for each in failures]) == ([], [ErrorCode.PERMISSION_DENIED] * 2)
    assert ([read.id for read in reads], empty) == ([1], [(2, 0)])
