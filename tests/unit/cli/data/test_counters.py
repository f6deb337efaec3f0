"""`kvnode incr`, with scripted node responses."""

from __future__ import annotations

from argparse import Namespace
from typing import Any

import pytest

from kvnode.cli import admin_rpc
from kvnode.cli.cluster import target
from kvnode.cli.data import counters
from kvnode.cli.errors import CommandError
from kvproto import kv_pb2
from kvproto.transport import stream
from kvproto.transport.status import Code, StreamEnded, Unanswered

WANTED = Namespace(
    keyspace="default",
    key=b"visits",
    collection=None,
    by=5,
    w=None,
    region=None,
    consistency=None,
    ttl=60.0,
    timeout=5.0,
    seeds=["a:1"],
)


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Each node's response, a number or an error. An entry is removed when its node is called."""
    answers: dict[str, Any] = {}
    requested: list[kv_pb2.IncrementRequest] = []

    async def answer(address: str, path: str, request: bytes, **_: object) -> bytes:
        requested.append(kv_pb2.IncrementRequest.FromString(request))
        reported = answers.pop(address)
        if isinstance(reported, Exception):
            raise reported
        return kv_pb2.IncrementResponse(value=reported).SerializeToString()

    def topology(_: object) -> kv_pb2.Topology:
        return kv_pb2.Topology(members=[kv_pb2.Member(address=each) for each in answers])

    monkeypatch.setattr(target, "topology", topology)
    monkeypatch.setattr(
        admin_rpc, "statuses", lambda all_, **_: {each: kv_pb2.Status() for each in all_}
    )
    monkeypatch.setattr(stream, "call_unary", answer)
    return answers


def test_incr_prints_the_number(nodes: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> None:
    nodes |= {"a:1": 12, "b:1": 99}
    assert counters.incr(WANTED) == 0
    assert capsys.readouterr().out == "12\n"
    assert list(nodes) == ["b:1"]


def test_incr_tries_another_node_only_if_the_first_did_not_apply_it(
    nodes: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    nodes |= {"a:1": StreamEnded(Code.UNAVAILABLE, "1 of 2 owners can be reached"), "b:1": 7}
    assert counters.incr(WANTED) == 0
    assert capsys.readouterr().out == "7\n"
    nodes |= {"a:1": Unanswered(Code.UNAVAILABLE, "the connection was lost"), "b:1": 8}
    with pytest.raises(CommandError, match="lost: the increment may still be applied"):
        counters.incr(WANTED)
    assert list(nodes) == ["b:1"]


def test_an_invalid_increment_is_not_retried_on_another_node(nodes: dict[str, Any]) -> None:
    nodes |= {"a:1": StreamEnded(Code.INVALID_ARGUMENT, "no whole number"), "b:1": 8}
    with pytest.raises(CommandError, match="no whole number"):
        counters.incr(WANTED)
    assert list(nodes) == ["b:1"]
