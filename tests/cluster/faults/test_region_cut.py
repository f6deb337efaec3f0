"""Two regions serve clients on the same keys through a cut, and agree after it has healed."""

from __future__ import annotations

import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvclient import KVError
from kvclient.testing import Cluster
from kvclient.testing.converge import agree
from tests.support.processes.commands import run
from tests.support.processes.nodes import until, wait_for_topology
from tests.support.scale import lasting, scaled

pytestmark = [pytest.mark.slow, pytest.mark.timeout(scaled(300, soak=1_200))]

REGIONS = ("eu", "us")
WORKERS = ("eu0", "eu1", "us0", "us1")
SHARED = [f"shared{at}" for at in range(5)]
FILMS = {region: random.Random(region).randbytes(1_100_000) for region in REGIONS}
ROUND_S = 0.25
KILL_ROUNDS = 30
PATIENCE_S = 120


def write_doomed_data(db):
    """Give each worker a key, a member and an entry, which it deletes during the cut."""
    for name in WORKERS:
        db.put(f"key:{name}:0", b"old")
        db.put(f"brief:{name}", b"without a TTL")
        db.collection("room").put(f"{name}:0", b"old")
        db.run_commands([("SADD", "set", f"{name}:0"), ("ZADD", "ranking", 0, f"{name}:0")])


def work(cluster, name, done, seconds):
    """Run rounds that each delete the previous round's data, and return the last one's number."""
    end, least = time.monotonic() + seconds, done + 3
    with cluster.client(region=name[:2], timeout=60) as db:
        room = db.collection("room")
        while done < least or time.monotonic() < end:
            old, new = f"{name}:{done}", f"{name}:{done + 1}"
            shared = SHARED[done % len(SHARED)]
            db.put(shared, new.encode())
            assert db.get(shared).startswith(name[:2].encode())
            db.put(f"key:{new}", b"v", ttl=86_400)
            db.delete(f"key:{old}")
            assert db.get_many([f"key:{old}", f"key:{new}"]) == [None, b"v"]
            db.put(f"brief:{name}", b"v", ttl=1)
            db.incr("visits")
            room.put(new, b"v")
            room.delete(old)
            assert [key for key, _ in room.items() if name.encode() in key] == [new.encode()]
            done += 1
            replies = db.run_commands([
                ("HINCRBY", "hash", "visits", 1),
                ("SADD", "set", new), ("SREM", "set", old),
                ("ZADD", "ranking", done, new), ("ZREM", "ranking", old),
            ])  # fmt: skip
            assert replies[1:] == [1, 1, 1, 1]
            time.sleep(ROUND_S)
    return done


def kill_under_load(cluster, pool, node):
    """Kill a node of `us` while that region's writes are in flight.

    Redis commands are left out, because their outcome is unknown if their node dies.
    """

    def write(name):
        with cluster.client(region="us", timeout=60) as db:
            for at in range(KILL_ROUNDS):
                if name == WORKERS[0] and at == KILL_ROUNDS // 2:
                    cluster.kill(node)
                db.put(f"load:{name}:{at}", b"v")
                db.incr("writes")
                db.delete(f"load:{name}:{at}")
                assert db.get(f"load:{name}:{at}") is None

    for job in [pool.submit(write, name) for name in WORKERS]:
        job.result()


def check_contents(space, rounds):
    last = sorted(f"{name}:{done}".encode() for name, done in rounds.items())
    total = b"%d" % sum(rounds.values())
    assert sorted(space.keys(prefix="key:")) == [b"key:" + each for each in last]
    assert all(row.expires_ms for row in space.rows(prefix="key:"))
    until(lambda: not any(space.get_many([f"brief:{name}" for name in WORKERS])), what="expiry")
    assert space.get("visits") == total
    assert space.get("writes") == b"%d" % (len(WORKERS) * KILL_ROUNDS)
    assert not list(space.keys(prefix="load:"))
    assert [key for key, _ in space.collection("room").items()] == last
    visits, members, ranking = space.run_commands(
        [("HGET", "hash", "visits"), ("SMEMBERS", "set"), ("ZRANGE", "ranking", 0, -1)]
    )
    assert (visits, sorted(members), sorted(ranking)) == (total, last, last)
    assert all(space.get(f"film-{region}") == FILMS[region] for region in REGIONS)


def test_no_local_operation_fails_during_a_cut_and_the_regions_agree_afterwards(tmp_path):
    half_s = lasting(2, soak_s=300) / 2
    with (
        Cluster(regions=dict.fromkeys(REGIONS, 3), delay_ms=40) as cluster,
        cluster.client(region="eu", timeout=60, session=False) as eu,
        cluster.client(region="us", timeout=60, session=False) as us,
        ThreadPoolExecutor(len(WORKERS)) as pool,
    ):

        def serve(rounds):
            jobs = {name: pool.submit(work, cluster, name, rounds[name], half_s) for name in rounds}
            return {name: job.result() for name, job in jobs.items()}

        write_doomed_data(eu)
        eu.wait_converged(PATIENCE_S)
        cluster.cut_region("us")
        rounds = serve(dict.fromkeys(WORKERS, 0))
        kill_under_load(cluster, pool, "n5")
        rounds = serve(rounds)
        for region, film in FILMS.items():
            (tmp_path / region).mkdir()
            (tmp_path / region / f"film-{region}").write_bytes(film)
            run(cluster, "load", tmp_path / region, "--region", region, "--timeout", 60)
        assert (eu.get("film-us"), us.get("film-eu")) == (None, None)
        with pytest.raises(KVError):
            eu.get("visits", consistency="global", timeout=0.5)
        cluster.start("n5")

        cluster.heal()
        cluster.wait_linked(PATIENCE_S)
        # The backup must be complete even if the regions have not caught up yet.
        run(cluster, "backup", tmp_path / "backup", "--timeout", 60)
        eu.wait_converged(PATIENCE_S)
        for db in (eu, us):
            check_contents(db, rounds)
        assert eu.get_many(SHARED) == us.get_many(SHARED)

        def is_equal_everywhere(key):
            record = eu.get_record(key, consistency="global", r=6, explain=True)
            return agree(record.explain.replicas)

        until(lambda: all(map(is_equal_everywhere, SHARED)), what="the end of conflict resolution")

        run(
            cluster,
            "restore",
            tmp_path / "backup",
            "--keyspace",
            "default",
            "--into",
            "restored",
            "--timeout",
            60,
        )
        wait_for_topology(eu)
        eu.wait_converged(PATIENCE_S)
        check_contents(us.keyspace("restored"), rounds)
        assert us.keyspace("restored").get_many(SHARED) == us.get_many(SHARED)
