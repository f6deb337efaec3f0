"""modify and a collection's clear on real nodes: concurrent clients, a dead node, and TTLs."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import kvclient

pytestmark = pytest.mark.slow


def test_clients_of_different_nodes_lose_no_change_while_a_node_dies(cluster):
    nodes, halfway = cluster(), threading.Event()

    def count(db):
        places = db.as_json(), db.as_json().collection("counts")
        results = []
        for number in range(40):
            results.append([each.modify("k", lambda old: old + 1, timeout=60) for each in places])
            if number == 10:
                halfway.set()
        return results

    with ExitStack() as stack, ThreadPoolExecutor(6) as threads:
        clients = [stack.enter_context(kvclient.Client(each)) for each in nodes.local.addresses]
        for each in (clients[0], clients[0].collection("counts")):
            each.put("k", b"0", ttl=3_600, w=3)
        counting = threads.map(count, clients * 2)
        assert halfway.wait(120)
        nodes.kill("n2")
        for results in zip(*(row for rows in counting for row in rows), strict=True):
            assert sorted(results) == [*range(1, 241)]
        assert 3_000 < clients[0].ttl("k") <= 3_600


def test_clear_empties_one_collection_and_modify_starts_again(trio):
    with trio.client() as db:
        room, other = db.as_json().collection("room"), db.collection("room2")
        room.put_many((f"{number}", number) for number in range(2_500))
        room.modify("seat", lambda _: 7)
        other.put("k", b"stays")
        db.put("room", b"stays")
        assert room.clear() is None
        assert (room.count(), other.get("k"), db.get("room")) == (0, b"stays", b"stays")
        assert room.modify("seat", lambda old: [old]) == [None]
