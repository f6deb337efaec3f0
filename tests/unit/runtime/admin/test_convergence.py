"""The GetHints call and the metrics of hinted handoff."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from kvnode.core.node import Node
from kvnode.core.replica.hints import hint_key
from kvnode.runtime.admin.convergence import ConvergenceCalls
from kvproto import kv_pb2
from tests.support.fakes.grpc_context import Aborted
from tests.unit.core.builders import KEY, WALL_MS
from tests.unit.runtime.admin.builders import _call, ask, keep
from tests.unit.runtime.builders import node, validator


def care(served: Node) -> ConvergenceCalls:
    return ConvergenceCalls(served, validator(served.topology), node_id="n1")


def test_hints_are_reported_per_target_node() -> None:
    served = node()
    keep(served, 3, at_ms=WALL_MS + 5_000)
    keep(served, 2)
    hints = ask(care(served), "GetHints", kv_pb2.GetHintsRequest(), kv_pb2.Hints)
    assert (hints.node, hints.bytes_max) == ("n1", 1 << 20)
    two, three = hints.ledgers
    assert (two.owner, two.pending, two.oldest_ms) == ("n2", 1, WALL_MS)
    assert (three.owner, three.pending, three.oldest_ms) == ("n3", 1, WALL_MS + 5_000)
    assert two.bytes == three.bytes > 0


def test_delivered_and_dropped_hints_are_reported_with_the_reason() -> None:
    served = node()
    for request, end in ((1, "on_delivered"), (2, "give_up")):
        keep(served, 2)
        served.hints.note_sent(hint_key(2, KEY), request)
        getattr(served.hints, end)(hint_key(2, KEY), request)
    (ledger,) = care(served).hints().ledgers
    assert (ledger.pending, ledger.bytes, ledger.oldest_ms, ledger.delivered) == (0, 0, 0, 1)
    assert [(each.why, each.count) for each in ledger.dropped] == [("aged", 1)]


def test_hint_metrics_sum_over_all_target_nodes() -> None:
    served = node()
    keep(served, 2)
    keep(served, 3)
    shown = {name: value for _, name, _, value in care(served).metrics()}
    assert shown["hints_pending"] == 2
    assert shown["hints_bytes"] == 2 * served.hints.ledgers[2].bytes
    assert shown["hints_delivered"] == shown["hints_dropped"] == shown["hints_refused"] == 0


def test_unparsable_request_is_rejected() -> None:
    with pytest.raises(Aborted) as ended:
        asyncio.run(_call(care(node()), "GetHints", b"\xff"))
    code, text = ended.value.args
    assert code is grpc.StatusCode.INVALID_ARGUMENT
    assert "kvnode.v1.GetHintsRequest" in text
