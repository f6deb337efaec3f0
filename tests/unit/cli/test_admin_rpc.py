"""Admin requests to many nodes, some of which are dead or unresponsive."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from kvnode.cli import admin_rpc
from kvproto import kv_pb2
from tests.support.fakes.admin_service import FakeNode
from tests.support.processes.nodes import free_base


def test_live_nodes_respond_despite_dead_and_unresponsive_ones() -> None:
    status = kv_pb2.Status(node="n1", pid=7)
    with FakeNode(status) as node, socket.create_server(("127.0.0.1", 0)) as deaf:
        silent, dead = f"127.0.0.1:{deaf.getsockname()[1]}", f"127.0.0.1:{free_base(1)}"
        answers = admin_rpc.statuses([node.address, silent, dead])
    assert answers[node.address] == status
    assert answers[dead] == admin_rpc.REFUSED
    assert answers[silent] in (admin_rpc.TIMED_OUT, admin_rpc.REFUSED)


def test_all_nodes_are_called_concurrently() -> None:
    with ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        deaf = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(5)]
        silent = [f"127.0.0.1:{each.getsockname()[1]}" for each in deaf]
        request, parse = kv_pb2.GetStatusRequest(), kv_pb2.Status.FromString
        asking = thread.submit(
            admin_rpc.call_all, silent, "GetStatus", request, parse, timeout_s=3_600
        )
        for each in deaf:  # Every node is called before any has responded or timed out.
            each.settimeout(60)
            stack.enter_context(each.accept()[0])
    assert list(asking.result()) == silent


def test_the_newest_topology_wins() -> None:
    with (
        FakeNode(topology=kv_pb2.Topology(epoch=3)) as old,
        FakeNode(topology=kv_pb2.Topology(epoch=9)) as new,
    ):
        found = admin_rpc.topology([old.address, new.address])
        assert found is not None
        assert found.epoch == 9
    assert admin_rpc.topology([f"127.0.0.1:{free_base(1)}"]) is None


def test_an_rpc_error_is_returned_with_its_status_name() -> None:
    with FakeNode() as node:
        request = kv_pb2.GetStatusRequest()
        answers = admin_rpc.call_all([node.address], "NoSuch", request, kv_pb2.Status.FromString)
    assert str(answers[node.address]).startswith("UNIMPLEMENTED")


def test_a_node_older_than_0_8_0_is_refused_and_receives_no_other_request():
    started = []
    more = {"StartRepair": lambda data: started.append(data) or kv_pb2.Repair()}
    with (
        FakeNode(kv_pb2.Status(node="n2", version="0.7.0"), more=more) as old,
        pytest.raises(admin_rpc.OldNodeError, match=r"n2 at .* 0\.7\.0"),
    ):
        admin_rpc.call_all(
            [old.address], "StartRepair", kv_pb2.StartRepairRequest(), kv_pb2.Repair.FromString
        )
    assert started == []
