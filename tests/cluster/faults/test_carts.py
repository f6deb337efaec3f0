"""A cart that `update` maintains loses no acknowledged change, whatever fails."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import kvclient
from kvclient.merges import add_members, members_of, merge_sets, remove_members
from kvclient.testing import Cluster
from kvclient.testing.history import Recorder
from kvclient.testing.run import run as run_load
from kvclient.testing.schedule import CUT_REGION, Fault, by_chance
from kvclient.testing.workloads import Load
from kvnode.core.constants import SIBLINGS_MAX
from tests.support.processes.commands import run
from tests.support.processes.nodes import until
from tests.support.scale import is_soak, lasting, scaled

pytestmark = [pytest.mark.slow, pytest.mark.timeout(scaled(300, soak=900))]

RESOLVES = ("majority", "newest", "siblings")
SETTLES_SOON = "[limits]\nsettle_after_ms = 100\n"
KEYSPACES = "".join(f'[keyspace.{each}]\nresolve = "{each}"\n' for each in RESOLVES)


def change(db, keyspace, how, key="cart", **options):
    cart = db.keyspace(keyspace).as_json().update(key, how, merge=merge_sets, **options)
    return members_of(cart)


def items(db, keyspace, key="cart"):
    return members_of(db.keyspace(keyspace).as_json().get(key, merge=merge_sets))


def wait_for_settling(db, keyspace):
    """Wait until the cluster has settled a newer conflict of plain puts, twice over."""
    space = db.keyspace(keyspace)

    def values():
        return {each.value for each in space.get_record("plain").siblings}

    for _ in range(2):
        for value in (b"a", b"b"):
            space.put("plain", value, context=b"")
        until(lambda: len(values()) < 2, what="a settled conflict")


@pytest.mark.long
@pytest.mark.parametrize("keyspace", RESOLVES if is_soak() else ["majority"])
def test_changes_on_two_halves_that_never_met_survive_settling_a_touch_and_a_restore(
    keyspace, tmp_path
):
    with (
        Cluster(4, settings=KEYSPACES + SETTLES_SOON, links=False) as cluster,
        cluster.client(timeout=30) as db,
    ):
        large = "x" * 600_000  # Two siblings exceed `explain_bytes`.
        change(db, keyspace, add_members("milk", "figs", large), ttl=3_600)
        db.wait_converged()
        replicas = db.keyspace(keyspace).get_record("cart", explain=True).explain.replicas
        first = [each.node for each in replicas[:2]]
        second = [each for each in cluster.ids if each not in first]

        cluster.kill(*first)
        cluster.wait_linked()
        with pytest.raises(kvclient.Unavailable):
            change(db, keyspace, add_members("never"), timeout=3)
        assert "milk" in change(db, keyspace, add_members("eggs"), r=1, keep_ttl=True)
        cluster.kill(*second)
        cluster.start(*first)
        cluster.wait_linked()
        change(db, keyspace, add_members("tea"), r=0, keep_ttl=True)
        change(db, keyspace, remove_members("figs"), r=0, keep_ttl=True)
        cluster.start(*second)
        db.wait_converged()
        wait_for_settling(db, "majority" if keyspace == "siblings" else keyspace)

        expected = {"milk", "eggs", "tea", large}
        assert items(db, keyspace) == expected
        assert db.keyspace(keyspace).touch("cart", ttl=7_200)
        if keyspace != "siblings":
            assert members_of(db.keyspace(keyspace).as_json().get("cart")) != expected
        exported = run(cluster, "export", "--keyspace", keyspace, "cart", status=1)
        assert "failed: cart" in exported
        saved = run(cluster, "save", "--keyspace", keyspace, "c", tmp_path / "files", status=1)
        assert "failed: cart" in saved
        (tmp_path / "files").rmdir()
        run(cluster, "backup", tmp_path, "--keyspace", keyspace)
        run(cluster, "restore", tmp_path, "--keyspace", keyspace, "--into", "copy")
        wait_for_settling(db, "majority" if keyspace == "siblings" else "copy")
        for name in (keyspace, "copy"):
            assert items(db, name) == expected
            assert change(db, name, remove_members(large)) == expected - {large}
            assert members_of(db.keyspace(name).as_json().get("cart")) == expected - {large}


@pytest.mark.long
def test_a_cart_accepts_more_changes_than_siblings_while_all_its_replicas_are_down():
    with Cluster(5, links=False) as cluster, cluster.client(timeout=30) as db:
        change(db, "default", add_members("milk", "figs"))
        replicas = [each.node for each in db.get_record("cart", explain=True).explain.replicas]
        cluster.kill(*replicas)
        change(db, "default", remove_members("figs"), r=0)
        added = {str(number) for number in range(150)}
        for item in sorted(added):
            change(db, "default", add_members(item), r=0)
        cluster.start(*replicas)
        db.wait_converged()
        assert items(db, "default") == {"milk", *added}


@pytest.mark.long
def test_a_drained_node_that_accepts_changes_alone_keeps_those_that_it_accepted_as_a_replica():
    carts = [f"cart {number}" for number in range(scaled(40, soak=400))]
    settings = "[keyspace.default]\nw = 1\n"
    with Cluster(4, settings=settings, links=False) as cluster, cluster.client(timeout=30) as db:

        def add_to_all(item, **options):
            def add(cart):
                change(db, "default", add_members(item), cart, ttl=3_600, **options)

            with ThreadPoolExecutor(8) as pool:
                list(pool.map(add, carts))

        add_to_all("milk")
        cluster.change("set n1 --weight 0")
        cluster.kill("n2", "n3", "n4")
        add_to_all("eggs", r=0)
        cluster.start("n2", "n3", "n4")
        db.wait_converged()
        assert [cart for cart in carts if items(db, "default", cart) != {"milk", "eggs"}] == []


@pytest.mark.long
def test_more_concurrent_updates_than_a_key_has_room_for_siblings_all_succeed():
    added = {str(number) for number in range(SIBLINGS_MAX + 30)}

    async def add_all(cluster):
        async with cluster.async_client(timeout=120) as db:
            carts = db.as_json()
            await asyncio.gather(
                *(carts.update("cart", add_members(item), merge=merge_sets) for item in added)
            )

    with Cluster(3, links=False) as cluster, cluster.client(timeout=30) as db:
        asyncio.run(add_all(cluster))
        assert items(db, "default") == added
        assert not any("refused a record" in cluster.log(node) for node in cluster.ids)


@pytest.mark.long
def test_concurrent_updates_in_two_healthy_regions_lose_no_item():
    keys = [f"cart{number}" for number in range(10)]
    with (
        Cluster(regions={"eu": 3, "us": 3}, delay_ms=40, settings=SETTLES_SOON) as cluster,
        cluster.client(region="eu", timeout=30) as eu,
        cluster.client(region="us", timeout=30) as us,
        ThreadPoolExecutor(2) as pool,
    ):
        for key in keys:
            jobs = [
                pool.submit(change, db, "default", add_members(db.region), key) for db in (eu, us)
            ]
            for job in jobs:
                job.result()
        eu.wait_converged()
        wait_for_settling(eu, "default")
        for db in (eu, us):
            assert [items(db, "default", key) for key in keys] == [{"eu", "us"}] * len(keys)


@pytest.mark.parametrize("resolve", RESOLVES if is_soak() else ["newest"])
def test_eight_clients_lose_no_change_of_20_carts_through_kills_partitions_and_cuts(resolve, seed):
    seconds = lasting(6, soak_s=300)
    level = "global" if resolve == "majority" else "local"
    settings = f'[keyspace.default]\nresolve = "{resolve}"\nconsistency = "{level}"\n{SETTLES_SOON}'
    load = Load(workloads=("cart",), seconds=seconds, rate=40, workers=8, clients=4, seed=seed)
    with Cluster(regions={"eu": 3, "us": 3}, delay_ms=40, settings=settings) as cluster:
        faults = [
            Fault(at_s=0.5, kind=CUT_REGION, region="us", for_s=2),
            Fault(at_s=1, kind="kill", nodes=("n2",), for_s=2),
            Fault(at_s=4, kind="halves", for_s=1),
        ]
        if is_soak():
            kinds = ("kill", "halves", "isolate", CUT_REGION)
            faults = by_chance(
                seed, cluster.ids, kinds=kinds, seconds=seconds, every_s=8, for_s=6, is_hard=True,
                regions=("eu", "us"),
            )  # fmt: skip
        outcome = asyncio.run(run_load(cluster, load, faults, Recorder()))
    print(f"{resolve}: {dict(outcome.verdict.ends)}, {len(outcome.faults)} faults")
    assert outcome.is_sound, outcome.verdict.findings
    assert outcome.verdict.ends["ok"] > outcome.verdict.failed


@pytest.mark.long
@pytest.mark.parametrize("keyspace", RESOLVES if is_soak() else ["siblings"])
def test_a_put_that_is_deleted_while_it_waits_in_hints_is_not_merged_back(keyspace):
    with Cluster(4, settings=KEYSPACES, links=False) as cluster, cluster.client(timeout=30) as db:
        space = db.keyspace(keyspace)
        space.put("cart", b"milk")
        replicas = space.get_record("cart", explain=True).explain.replicas
        first = [each.node for each in replicas[:2]]
        second = [each for each in cluster.ids if each not in first]

        cluster.kill(*first)
        with cluster.client(timeout=30) as other:
            other.keyspace(keyspace).put("cart", b"figs")
        cluster.kill(*second)
        cluster.start(*first)
        cluster.wait_linked()
        space.delete("cart")
        cluster.start(*second)
        db.wait_converged()

        assert space.get("cart") is None
        assert space.get("cart", merge=b"".join) is None
        assert space.get_latest("cart") is None
        assert ([*space.keys()], [*space.items()], space.count()) == ([], [], 0)
        assert space.update("cart", lambda old: (old or b"") + b"tea", merge=b"".join) == b"tea"
        assert space.get("cart") == b"tea"


@pytest.mark.long
def test_every_read_finds_a_change_that_survived_a_concurrent_delete_or_expiry(tmp_path):
    numbers = range(scaled(8, soak=80))
    carts = {f"{end} {number}" for end in ("deleted", "expired") for number in numbers}

    def add(db, name, cart):
        change(db, name, add_members("tea"), cart, r=0, ttl=3_600)

    def remove(db, name, cart):
        if cart.startswith("deleted"):
            db.keyspace(name).update(cart, lambda _: kvclient.DELETE, merge=max, r=0)
        else:
            change(db, name, add_members("figs"), cart, r=0, ttl=0.001)

    def write_all(write):
        with cluster.client(timeout=30) as db, ThreadPoolExecutor(4) as pool:
            for name in RESOLVES:
                list(pool.map(partial(write, db, name), sorted(carts)))

    with Cluster(4, settings=KEYSPACES, links=False) as cluster:
        cluster.kill("n1", "n2")
        write_all(add)
        cluster.kill("n3", "n4")
        cluster.start("n1", "n2")
        cluster.wait_linked()
        write_all(remove)
        cluster.start("n3", "n4")
        with cluster.client(timeout=30) as db:
            db.wait_converged()
            for name in RESOLVES:
                space, file = db.keyspace(name), tmp_path / f"{name}.jsonl"
                assert all(members_of(space.as_json().get(cart)) == {"tea"} for cart in carts)
                assert {*space.keys()} == {*dict(space.items())} == {*map(str.encode, carts)}

                db.create_keyspace(f"{name}-copy")
                run(cluster, "export", "--keyspace", name, "--out", file)
                run(cluster, "import", file, "--keyspace", f"{name}-copy")
                rows = [*db.keyspace(f"{name}-copy").rows()]
                assert {row.key.decode() for row in rows} == carts
                assert all(row.expires_ms for row in rows)
                assert all(items(db, f"{name}-copy", cart) == {"tea"} for cart in carts)

            run(cluster, "backup", tmp_path / "backup", "--keyspace", "majority")
            for _ in range(2):  # The second restore must recognize the records of the first.
                run(
                    cluster, "restore", tmp_path / "backup", "--keyspace", "majority", "--into", "b"
                )
            assert dict(db.keyspace("b").items()) == dict(db.keyspace("majority").items())
