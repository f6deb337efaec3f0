"""A put that reaches its replicas after a newer delete or expiry stays absent for every call."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from kvclient.testing import Cluster
from tests.support.processes.commands import run
from tests.support.processes.nodes import until
from tests.support.scale import scaled

pytestmark = [pytest.mark.slow, pytest.mark.timeout(scaled(120, soak=900))]

RESOLVES = ("majority", "newest", "siblings")
KEYSPACES = "".join(f'[keyspace.{each}]\nresolve = "{each}"\n' for each in RESOLVES)
NEVER_SETTLES = "[limits]\nsettle_after_ms = 3600000\n"
KEYS = range(scaled(12, soak=120))


@pytest.mark.long
def test_hidden_values_are_not_listed_touched_or_restored(tmp_path):
    def write_older(space, number):
        space.put(f"deleted {number}", b"old")
        space.put(f"kept {number}", b"old")
        space.put(f"expired {number}", b"old" if number else bytes(300_000))

    def write_newer(space, number):
        space.delete(f"deleted {number}")
        space.put(f"expired {number}", b"new", ttl=0.001)

    def write_all(write):
        with cluster.client(timeout=30) as db, ThreadPoolExecutor(4) as pool:
            for name in RESOLVES:
                list(pool.map(write, [db.keyspace(name)] * len(KEYS), KEYS))

    with Cluster(4, settings=KEYSPACES + NEVER_SETTLES, links=False) as cluster:
        cluster.kill("n1", "n2")
        write_all(write_older)
        cluster.kill("n3", "n4")
        cluster.start("n1", "n2")
        cluster.wait_linked()
        write_all(write_newer)
        cluster.start("n3", "n4")
        with cluster.client(timeout=30) as db:
            db.wait_converged()
            assert {each.keyspace for each in db.conflicts(state="open")} == {*RESOLVES}
            run(cluster, "backup", tmp_path)
            for name in RESOLVES:
                run(cluster, "restore", tmp_path, "--keyspace", name, "--into", f"{name}-copy")
                for space in map(db.keyspace, (name, f"{name}-copy")):
                    assert {*space.keys()} == {b"kept %d" % each for each in KEYS}
                assert not any(db.keyspace(name).touch(f"deleted {each}", ttl=60) for each in KEYS)


def test_an_expired_sibling_still_wins_after_a_restore(tmp_path):
    with Cluster(3, settings=NEVER_SETTLES, links=False) as cluster, cluster.client() as db:
        for size in (1, 300_000):  # Large siblings are restored in separate requests.
            db.put(str(size), bytes(size), context=b"", w=3)
            db.start_session().put(str(size), b"new", context=b"", w=3, ttl=0.5)
        db.put("kept", b"value")
        until(lambda: db.count() == 1, what="the expiry")
        run(cluster, "backup", tmp_path)
        for _ in range(2):
            run(cluster, "restore", tmp_path, "--keyspace", "default", "--into", "copy")
            assert [*db.keyspace("copy").keys()] == [b"kept"]
