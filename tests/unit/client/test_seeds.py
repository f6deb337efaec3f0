"""How a client finds its cluster: seeds that are dead, doubtful, not there yet, or of another."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import kvclient
from kvclient._transport import loop_thread, unary
from tests.support.fakes.cluster import (
    EPOCH_HLC,
    FakeCluster,
)
from tests.support.processes.nodes import free_base


def test_a_seed_that_another_cluster_has_taken_hides_no_other(cluster: FakeCluster) -> None:
    first, second, newest = cluster.nodes
    cluster.members = [first, second]
    stranger = FakeCluster(1)
    try:
        with kvclient.Client(f"{first.address},{newest.address}") as db:
            db.put("k", b"v")
            cluster.epoch, cluster.members = 2, [newest]
            for node in (first, second, *stranger.nodes):
                node.kill()
            stranger.cluster_id, stranger.nodes[0].port = b"d" * 16, first.port
            stranger.nodes[0].start()
            assert db.get("k", timeout=20) == b"v"
            assert stranger.received == []
    finally:
        stranger.close()


def test_a_seed_that_is_dead_does_not_matter(cluster: FakeCluster) -> None:
    with kvclient.Client(f"127.0.0.1:1,{cluster.nodes[2].address}") as client:
        client["k"] = b"v"
        assert client["k"] == b"v"


def test_a_seed_whose_clock_seems_wrong_has_another_node_tell_the_time(
    cluster: FakeCluster,
) -> None:
    wrong, also_wrong, _ = cluster.nodes
    wrong.is_clock_off = also_wrong.is_clock_off = True
    with kvclient.Client(wrong.address) as db:
        assert db.put("k", b"v").timestamp >= EPOCH_HLC


@pytest.mark.slow
def test_without_a_node_that_trusts_its_clock_there_is_no_client(cluster: FakeCluster) -> None:
    for node in cluster.nodes:
        node.is_clock_off = True
    with pytest.raises(kvclient.Unavailable, match="clock seems wrong"):
        kvclient.Client(cluster.seeds, timeout=3.0)  # each has answered by then


def test_no_seed_that_answers_is_unavailable_and_says_what_was_tried(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)  # a real resolver may take seconds
    port = free_base(2)
    seeds = [f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}", "no.host.is.named.so.invalid:3"]
    with pytest.raises(kvclient.Unavailable) as caught:
        kvclient.Client(seeds, timeout=1.0)
    assert [reply.node for reply in caught.value.replies] == seeds
    assert all(f"{seed}: unreached: cannot connect" in str(caught.value) for seed in seeds)
    assert loop_thread._process.thread is None


def test_a_client_may_begin_before_its_cluster(cluster: FakeCluster) -> None:
    for node in cluster.nodes:
        node.kill()
    attempts = 0
    requested = unary.call_unary

    async def count(*args: Any, **how: Any) -> bytes:
        nonlocal attempts
        with cluster.changed:
            attempts += 1
            cluster.changed.notify_all()
        return await requested(*args, **how)

    with pytest.MonkeyPatch.context() as patched, ThreadPoolExecutor() as threads:
        patched.setattr(unary, "call_unary", count)
        beginning = threads.submit(kvclient.Client, cluster.seeds, timeout=30)
        cluster.wait_for(lambda: attempts > 2 * len(cluster.nodes))  # all were asked, some again
        cluster.nodes[1].start()
        with beginning.result(20) as db:
            db["k"] = b"v"
            assert db["k"] == b"v"


def test_of_a_seed_that_fails_one_question_nothing_more_is_asked() -> None:
    with socket.create_server(("127.0.0.1", 0)) as seed, ThreadPoolExecutor() as threads:
        address = "{}:{}".format(*seed.getsockname())
        connecting = threads.submit(kvclient.Client, address, timeout=30)
        (first, _), (second, _) = seed.accept(), seed.accept()
        with first, second:
            first.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            with pytest.raises(kvclient.Unavailable, match="does not speak HTTP/2"):
                connecting.result(10)
            second.settimeout(10)
            while second.recv(1 << 10):
                pass  # until it is closed
