"""Scans of real clusters, through gRPC, the client and the CLI."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from itertools import islice

import pytest

import kvclient
from kvnode.cli.cluster import target
from kvnode.cli.main import main
from kvproto import kv_pb2
from tests.support.processes.nodes import Nodes, until

pytestmark = pytest.mark.slow


def pages(nodes: Nodes, name: str, **fields: object) -> Iterator[kv_pb2.ListResponse]:
    """Yield the pages of a scan, fetched with plain gRPC calls."""
    request = kv_pb2.ListRequest(**fields)  # type: ignore[arg-type]
    with nodes.channel(name) as channel:
        call = channel.unary_unary(
            "/kvnode.v1.KV/List",
            request_serializer=kv_pb2.ListRequest.SerializeToString,
            response_deserializer=kv_pb2.ListResponse.FromString,
        )
        while True:
            page = call(request, timeout=10, wait_for_ready=True)
            yield page
            if not page.next:
                return
            request.cursor = page.next


def test_paged_scan_through_any_node_returns_each_key_once(cluster: Callable[..., Nodes]) -> None:
    nodes = cluster()
    with nodes.client() as db:
        db.put_many((f"key:{number}", str(number).encode()) for number in range(3_000))
        db.delete("key:7")
    wanted = {f"key:{number}".encode() for number in range(3_000)} - {b"key:7"}
    for name in nodes.ids:
        listed = [entry.key for page in pages(nodes, name, limit=700) for entry in page.entries]
        assert len(listed) == len(wanted)
        assert set(listed) == wanted
    items = [entry for page in pages(nodes, "n1", what=1) for entry in page.entries]
    assert {entry.key: entry.value for entry in items} == {key: key[4:] for key in wanted}
    counts = [page.count for page in pages(nodes, "n2", what=2, prefix=b"key:1")]
    assert sum(counts) == 1_111


def test_cli_lists_and_counts_keys_by_prefix(cluster: Callable[..., Nodes]) -> None:
    nodes = cluster()
    with nodes.client() as db:
        db.put_many((f"key:{number}", b"") for number in range(30))
        seen: list[int] = []
        assert db.count("key:", watch=seen.append) == seen[-1] == 30
    assert nodes.run("count", "key:") == (0, "30\n")
    status, printed = nodes.run("ls", "key:2")
    assert status == 0
    assert sorted(printed.split()) == sorted(["key:2", *(f"key:2{digit}" for digit in range(10))])


def test_count_and_backup_name_the_dead_nodes_instead_of_waiting_for_a_quorum(
    cluster, tmp_path, monkeypatch, capsys
):
    nodes = cluster()
    with nodes.client() as db:
        db.put("k", b"v", w=3)
    nodes.kill("n2", "n3")
    until(lambda: {peer.state for peer in nodes.status("n1").peers} == {"down"})
    monkeypatch.setattr(target, "OUTAGE_S", 0.1)
    for words in (["count"], ["backup", str(tmp_path / "backups")]):
        assert main([*words, "--seeds", nodes.seeds]) == 1
        assert "(down: n2, n3)" in capsys.readouterr().err
    status, output = nodes.run("count", "--r", "1")
    assert (status, output.splitlines()[-1]) == (0, "1")


def test_reading_ahead_keeps_order_and_cursors_through_a_kill_and_notices_a_flush(cluster):
    nodes = cluster()
    with nodes.client(timeout=60) as db:
        db.put_many((f"key:{number}", bytes(100)) for number in range(6_000))
        plain = list(db.keys())
        listing = db.keys().read_ahead()
        first = list(islice(listing, 1_500))
        cursor = listing.cursor
        victim, *alive = nodes.ids
        nodes.kill(victim)
        assert first + list(listing) == plain
        assert list(db.keys(cursor=cursor).read_ahead()) == plain[1_500:]
        assert list(db.keys(cursor=cursor)) == plain[1_500:]
        assert db.count() == len(plain) == 6_000
        listing = db.keys().read_ahead()
        next(listing)
        host, port = nodes.seeds.split(",")[-1].rsplit(":", 1)
        with socket.create_connection((host, int(port)), timeout=60) as redis:
            redis.sendall(b"*1\r\n$7\r\nFLUSHDB\r\n")
            assert redis.recv(100) == b"+OK\r\n"
        until(lambda: all(sum(x.count for x in pages(nodes, at, what=2)) == 0 for at in alive))
        with pytest.raises(kvclient.InvalidRequest, match="flushed"):
            list(listing)
