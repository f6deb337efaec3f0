"""Redis's string commands on real processes, through several nodes at once."""

import json
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from kvproto.formats.parts import MANIFEST_MARK
from tests.support.clients.resp import Error, RespClient
from tests.support.processes.nodes import until

pytestmark = pytest.mark.slow
WITHOUT_EFFECT = ("TRYAGAIN", "NOREPLICAS")


@pytest.fixture(scope="module")
def four(module_cluster):
    """Provide four nodes, so that one is a fallback node for each key. The last test kills n4."""
    return module_cluster(4, settings="\n[limits]\ntimeout_ms = 30000\n")


def call(nodes, name, *commands):
    with RespClient(nodes.node(name).address, timeout=120) as redis:
        return redis.pipeline(list(commands))


def at_once(nodes, names, commands):
    """Send each command on a connection of its own, spread over the named nodes."""
    barrier = Barrier(len(commands))

    def send(number):
        with RespClient(nodes.node(names[number % len(names)]).address, timeout=120) as redis:
            barrier.wait(120)
            while isinstance(reply := redis(commands[number]), Error):
                if reply.code not in WITHOUT_EFFECT:
                    break
            return reply

    with ThreadPoolExecutor(len(commands)) as threads:
        return list(threads.map(send, range(len(commands))))


def check_one_winner(nodes, names, key):
    """Elect a winner on a new key, and then twice on what has become a deleted counter."""
    for _ in range(3):
        replies = at_once(nodes, names, [f"SET {key} {number} NX EX 1000" for number in range(6)])
        assert sorted(replies, key=bool) == [None] * 5 + [b"OK"]
        counted = call(nodes, names[1], f"INCR {key}", f"DEL {key}")
        assert counted == [replies.index(b"OK") + 1, 1]


def test_set_nx_has_one_winner_among_all_nodes(four):
    check_one_winner(four, four.ids, "lock")


@pytest.mark.parametrize("history", [[], ["INCR {}", "DEL {}"]], ids=["new", "counter"])
def test_appends_through_all_nodes_are_all_kept(four, history):
    key = f"log{len(history)}"
    call(four, "n1", *(command.format(key) for command in history))
    lengths = at_once(four, four.ids, [f"APPEND {key} {letter}" for letter in "abcdefgh"])
    value = bytes(letter for _, letter in sorted(zip(lengths, b"abcdefgh", strict=True)))
    assert call(four, "n2", f"GETDEL {key}") == [value]


def test_redis_clients_and_kvclient_read_each_others_values(four, tmp_path, rng):
    large, marked = rng.randbytes(1_200_000), MANIFEST_MARK + b"x"
    (tmp_path / "loaded").write_bytes(large)
    assert four.run("load", str(tmp_path))[0] == 0
    replies = call(four, "n2", "GET loaded", ("SETNX", "large", large), ("SET", "marked", marked))
    assert replies == [large, 1, b"OK"]
    with four.client(timeout=60) as db:
        assert (db.get("large"), db.get("marked")) == (large, marked)
        db.incr("shared", 5)
        assert call(four, "n3", "INCR shared", "GETSET shared 2") == [6, b"6"]
        assert db.get("shared") == b"2"


def test_leases_are_not_exported(four, tmp_path):
    assert call(four, "n1", "SELECT 1", "INCR k", "GETSET k x") == [b"OK", 1, b"1"]
    assert four.run("export", "--keyspace", "db1", "--out", str(tmp_path / "out.jsonl"))[0] == 0
    rows = [json.loads(line) for line in (tmp_path / "out.jsonl").read_text().splitlines()]
    assert [row["key"] for row in rows if "key" in row] == ["k"]


def test_set_nx_has_one_winner_while_a_node_is_dead(four):
    four.kill("n4")
    for name in four.ids[:3]:
        until(lambda name=name: "n4" not in four.peers_up(name), what="n4 is down")
    for number in range(3):
        check_one_winner(four, four.ids[:3], f"after{number}")
