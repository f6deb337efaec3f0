"""Creates, alters and drops keyspaces in a running cluster, through the client and the CLI."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import kvclient
from kvnode.runtime.settings import config
from tests.support.processes.nodes import Nodes, until, wait_for_topology

pytestmark = pytest.mark.slow

KEYS = [f"k{number}" for number in range(300)]


def is_agreed(nodes: Nodes) -> bool:
    """Return whether all running nodes have the same topology epoch."""
    return len({nodes.status(name).epoch for name in nodes.local.running()}) == 1


def test_keyspace_can_be_created_used_altered_and_dropped(trio: Nodes) -> None:
    with trio.client() as db:
        db.create_keyspace("carts", resolve="siblings")
        carts = db.keyspace("carts")
        carts.put_many(dict.fromkeys(KEYS, b"v"))
        assert carts.get_many(KEYS) == [b"v"] * len(KEYS)
        db.alter_keyspace("carts", resolve="newest", w=3, ttl=3600)
        until(lambda: db.transfers().is_over, what="comparing what owners have")
        settings = db.topology.keyspaces["carts"]
        assert (settings.resolve, settings.w, settings.ttl_ms) == ("newest", 3, 3_600_000)
        assert len(carts.put("k", b"w").acked_by) == 3
        db.drop_keyspace("carts")
        for call in (partial(carts.get, "k"), partial(carts.put, "k", b"v")):
            with pytest.raises(kvclient.UnknownKeyspace):
                call()
        assert db.get("k") is None


def test_workers_on_different_nodes_can_all_create_the_same_keyspace(trio: Nodes) -> None:
    nodes = ["n1", "n2", "n3"] * 2
    barrier = threading.Barrier(len(nodes), timeout=120)

    def work(node: str) -> int:
        with trio.client(node, timeout=60) as db:
            # A client sends a change to a node that it is connected to, which is now its seed.
            barrier.wait()
            made = db.create_keyspace("raced", resolve="newest", exist_ok=True)
            db.keyspace("raced").put(node, b"v")
            return len(made.changes)

    with ThreadPoolExecutor(len(nodes)) as pool:
        assert sum(pool.map(work, nodes)) == 1
    with trio.client(timeout=60) as db:
        assert sorted(db.keyspace("raced")) == [b"n1", b"n2", b"n3"]
        db.drop_keyspace("raced")


def test_exist_ok_refuses_other_settings_and_notices_a_drop(trio: Nodes) -> None:
    settings = {"ttl": 60, "sloppy": False, "isolate_commands": False, "max_bytes": "5MB"}
    with trio.client(timeout=60) as db, trio.client(timeout=60) as other:
        other.create_keyspace("kept", **settings)
        db.create_keyspace("kept", **settings, exist_ok=True)
        with pytest.raises(kvclient.InvalidRequest, match="60000, not 5000; isolate_commands"):
            db.create_keyspace("kept", ttl=5, isolate_commands=True, exist_ok=True)
        other.drop_keyspace("kept")
        with pytest.raises(kvclient.InvalidRequest):
            db.create_keyspace("kept", n=9, exist_ok=True)
        db.create_keyspace("kept", ttl=5, exist_ok=True)
        assert db.topology.keyspaces["kept"].ttl_ms == 5_000
        db.drop_keyspace("kept")


def test_both_clients_iterate_over_keyspaces_and_collections(trio: Nodes) -> None:
    async def keys() -> list[list[bytes]]:
        async with kvclient.AsyncClient(
            f"kvnode://{trio.node('n1').address}/loop", timeout=60
        ) as db:
            assert await db.ping()
            return [[key async for key in each] for each in (db, db.collection("c"))]

    with trio.client(timeout=60) as db:
        db.create_keyspace("loop")
        loop = db.keyspace("loop")
        loop["k"] = loop.collection("c")["entry"] = b"v"
        assert (
            [list(loop), list(loop.collection("c"))] == [[b"k"], [b"entry"]] == asyncio.run(keys())
        )
        assert dict(loop) == {b"k": b"v"}
        db.drop_keyspace("loop")


def test_recreated_keyspace_has_no_data_from_the_dropped_one(trio: Nodes) -> None:
    with trio.client() as db:
        db.create_keyspace("twice")
        twice = db.keyspace("twice")
        contexts = [each.context for each in twice.put_many(dict.fromkeys(KEYS, b"old"))]
        token = db.session.export()
        db.drop_keyspace("twice")
        db.create_keyspace("twice", sloppy=False)
        wait_for_topology(db)
        assert twice.get_many(KEYS) == [None] * len(KEYS)
        # Sessions and contexts from the dropped keyspace still work in the new one.
        with kvclient.Client(trio.seeds, session=token, timeout=10) as resumed:
            assert resumed.keyspace("twice").get_many(KEYS) == [None] * len(KEYS)
            resumed.keyspace("twice").put("k0", b"new", context=contexts[0])
        assert twice.get("k0") == b"new"
        with trio.client() as other:
            assert other.keyspace("twice").get_many(KEYS, r=3)[:2] == [b"new", None]
        db.wait_converged(30)
        db.drop_keyspace("twice")


def test_only_one_of_concurrent_creations_of_a_keyspace_succeeds(trio: Nodes) -> None:
    def make(name: str) -> str:
        with trio.client(name) as db:
            try:
                db.create_keyspace("both")
            except kvclient.InvalidRequest as refused:
                return str(refused)
            return "made"

    with ThreadPoolExecutor(3) as threads:
        printed = sorted(threads.map(make, trio.ids))
    assert printed == ["keyspace both already exists"] * 2 + ["made"]
    until(lambda: is_agreed(trio), what="telling all nodes")
    with trio.client() as db:
        db.drop_keyspace("both")


def test_node_that_missed_a_drop_and_recreation_resurrects_no_data(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster()
    with nodes.client("n1") as db:
        db.create_keyspace("carts")
        carts = db.keyspace("carts")
        carts.put_many(dict.fromkeys(KEYS, b"old"), w=3)
        nodes.kill("n3")
        carts.put_many(dict.fromkeys(KEYS, b"older"))  # n3 misses these writes.
        db.drop_keyspace("carts")
        db.create_keyspace("carts")
        carts.put("new", b"v")
        nodes.start("n3")
        db.wait_converged(60)
    with nodes.client("n3") as late:
        assert late.keyspace("carts").get_many([*KEYS, "new"], r=3) == [*[None] * len(KEYS), b"v"]


class Steady:
    """A background thread that writes and reads a few keys, and records every failure."""

    def __init__(self, carts: kvclient.Keyspace) -> None:
        self._carts = carts
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.rounds = 0
        self.missed: list[object] = []

    def __enter__(self) -> Steady:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    def _run(self) -> None:
        try:
            while not self._is_over.is_set():
                self.rounds += 1
                key, value = f"steady {self.rounds % 7}", b"%d" % self.rounds
                self._carts.put(key, value)
                if (found := self._carts.get(key)) != value:
                    self.missed.append((key, value, found))
        except kvclient.KVError as error:
            self.missed.append(error)


@pytest.mark.long
def test_replication_factor_can_be_raised_and_lowered_under_load(
    cluster: Callable[..., Nodes],
) -> None:
    """The new replicas' node clocks, shared with another keyspace, cover writes they never held."""
    nodes = cluster()
    with nodes.client() as db:
        db.create_keyspace("carts", n=1, sloppy=False)
        carts = db.keyspace("carts")
        carts.put_many(dict.fromkeys(KEYS, b"v"))
        db.keyspace("default").put_many(dict.fromkeys(KEYS, b"d"))
        for key in KEYS[::3]:
            carts.delete(key)
        db.wait_converged(60)
        expected = [None if at % 3 == 0 else b"v" for at in range(len(KEYS))]
        with Steady(carts) as steady:
            status, printed = nodes.run("keyspace", "alter", "carts", "--n", "3")
            assert (status, "pass --yes" in printed) == (2, True)
            partitions = Nodes.partitions
            assert f"{2 * partitions} of {3 * partitions} partition replicas to move" in printed
            assert nodes.run("keyspace", "alter", "carts", "--n", "3", "--yes")[0] == 0
            until(lambda: db.topology.keyspaces["carts"].n == 3, what="the client seeing the new n")
            assert db.topology.keyspaces["carts"].r == 2
            assert carts.get_many(KEYS, r=3) == expected
            db.alter_keyspace("carts", n=2)
            until(lambda: db.transfers().is_over, within_s=60, what="giving up copies")
            until(lambda: steady.missed or steady.rounds > 20, what="20 rounds")
        assert steady.missed == []
        nodes.kill("n3")
        nodes.start("n3")
        assert carts.get_many(KEYS) == expected
        db.wait_converged(60)


@pytest.mark.long
def test_quorum_change_survives_node_kills_and_can_be_cancelled(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster()
    with nodes.client("n1", "n2") as db:
        db.put_many(dict.fromkeys(KEYS, b"v"))
        nodes.kill("n3")
        db.alter_keyspace("default", r=1, w=3)
        words = "n3 is unreachable, which blocks keyspace default"
        until(lambda: words in "".join(db.transfers().waits), what="saying whom it waits for")
        assert [str(each) for each in db.transfers().altering] == [
            "keyspace default filling (r = 2 -> 1, w = 2 -> 3)"
        ]
        db.change("transfers --cancel")
        assert db.transfers().is_over
        assert db.put("k", b"v").acked_by
        db.alter_keyspace("default", r=1, w=3)
        nodes.start("n3")
        nodes.kill("n1")
        nodes.start("n1")
        until(lambda: db.transfers().is_over, within_s=60, what="altering a keyspace")
    for name in nodes.ids:
        with nodes.client(name) as one:
            assert one.get_many(KEYS) == [b"v"] * len(KEYS)


def test_keyspace_creation_fails_without_a_majority(cluster: Callable[..., Nodes]) -> None:
    nodes = cluster()
    with nodes.client("n1") as db:
        nodes.kill("n2", "n3")
        with pytest.raises(kvclient.Unavailable, match="nothing was changed") as refused:
            db.create_keyspace("carts", timeout=3)
        assert "1 of 3 members are reachable, 2 are needed" in str(refused.value)
        nodes.start("n2")
        db.create_keyspace("carts")
        db.keyspace("carts").put("k", b"v")


def test_keyspace_commands_apply_changes_and_update_cluster_toml(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster(settings="\n[limits]\n# for a test\nvalue_bytes = 2000000\n")
    assert (
        nodes.run("keyspace", "create", "carts", "--ttl", "3600", "--resolve", "Siblings")[0] == 0
    )
    status, printed = nodes.run("keyspace", "alter", "carts", "--strict")
    assert (status, printed.splitlines()[-1]) == (
        0, "keyspace carts is strict: all hints are delivered",
    )  # fmt: skip
    shown = json.loads(nodes.run("keyspace", "list", "--json")[1])
    assert shown["keyspaces"][1] == {
        "name": "carts", "n": 3, "r": 2, "w": 2, "sloppy": False, "resolve": "siblings",
        "ttl": 3600, "durability": "fsync", "isolate_commands": True,
        "consistency": "global", "home": None,
        "feed": None, "notify_keyspace_events": None,
        "max_bytes": None, "evict": None, "usage": None,
    }  # fmt: skip
    file = nodes.local.directory / "cluster.toml"
    assert "# for a test" in file.read_text()
    assert [each.name for each in config.load(file).keyspaces] == ["default", "carts"]
    assert nodes.run("put", "k", "v", "--keyspace", "carts")[0] == 0
    assert nodes.run("down")[0] == 0
    assert nodes.run("up", "--detach")[0] == 0
    assert nodes.run("get", "k", "--keyspace", "carts") == (0, "v")
    assert nodes.run("keyspace", "drop", "carts")[0] == 2  # It needs confirmation.
    assert nodes.run("keyspace", "drop", "carts", "--yes") == (0, "dropped keyspace carts\n")
    assert nodes.run("get", "k", "--keyspace", "carts")[0] == 1


@pytest.mark.parametrize(
    "change",
    [("keyspace", "create", "carts"), ("set", "n1", "--rack", "a", "--yes", "--detach")],
    ids=["keyspace", "member"],
)
def test_a_node_that_was_down_during_the_first_change_starts_and_catches_up(cluster, change):
    nodes = cluster()
    with nodes.client() as db:
        db.put("k", b"v", w=3)
    nodes.kill("n2")
    status, output = nodes.run(*change)  # The command also rewrites cluster.toml.
    assert status == 0, output
    nodes.start("n2")
    until(lambda: is_agreed(nodes), what="n2 receiving the new topology")
    assert nodes.status("n2").epoch > 1
