"""A cart in a hash loses no acknowledged change, and its removed items free their space."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import ExitStack
from functools import partial

import pytest

from kvclient import Client
from kvclient.testing import Cluster
from kvclient.testing.history import Recorder
from kvclient.testing.run import run
from kvclient.testing.schedule import Fault, by_chance
from kvclient.testing.workloads import Load
from tests.support.processes.nodes import until
from tests.support.scale import is_soak, lasting, scaled
from tests.support.tiers import long_except
from tests.support.workloads.single_faults import kill_and_freeze, working

pytestmark = [pytest.mark.slow, pytest.mark.timeout(scaled(300, soak=900))]


@pytest.mark.long
def test_eight_workers_lose_no_change_of_20_carts_through_kills_and_partitions(seed):
    seconds = lasting(5, soak_s=300)
    load = Load(workloads=("hash-cart",), seconds=seconds, rate=80, workers=8, clients=4, seed=seed)
    with Cluster(5) as cluster:
        faults = [
            Fault(at_s=0.5, kind="kill", nodes=("n2",), for_s=1),
            Fault(at_s=3, kind="halves", for_s=1.5),
        ]
        if is_soak():
            kinds = ("kill", "pause", "halves", "isolate")
            faults = by_chance(
                seed, cluster.ids, kinds=kinds, seconds=seconds, every_s=8, for_s=6, is_hard=True
            )
        outcome = asyncio.run(run(cluster, load, faults, Recorder(), extends_load=True))
    assert outcome.is_sound, outcome.verdict.findings
    assert outcome.faults
    assert outcome.verdict.ends["ok"]


@pytest.mark.long
def test_removals_and_clears_during_kills_and_freezes_last_and_undo_no_later_change():
    numbers, added, removed, refilled = itertools.count(), [], set(), []

    def add(db):
        item = f"item {next(numbers)}"
        db.hash("shared")[item] = 1
        added.append(item)

    def remove_what_is_seen(db):
        """Remove items as soon as they appear, which can be before their calls have returned."""
        items = {*iter(db.hash("shared"))}
        db.hash("shared").discard(*items - removed)
        removed.update(items)

    def check_out_and_refill(db):
        cleared, reduced = (db.hash(f"cart {next(numbers)}") for _ in range(2))
        for cart in (cleared, reduced):
            cart["figs"] = 1
        cleared.clear()
        del reduced["figs"]
        for cart in (cleared, reduced):
            cart["figs"] = 2
            refilled.append(cart)

    def progress():
        raise_errors()
        return len(refilled)

    steps = [add, add, remove_what_is_seen, *[check_out_and_refill] * 5]
    with Cluster(3) as cluster, ExitStack() as stack:
        clients = [stack.enter_context(cluster.client(timeout=60)) for _ in steps]
        work = [partial(step, db.as_json()) for step, db in zip(steps, clients, strict=True)]
        with working(work) as raise_errors:
            goal = scaled(100, soak=20_000)
            kill_and_freeze(cluster, cluster.replicas_of("shared"), progress, goal)
        clients[0].wait_converged()

        assert {*iter(clients[0].as_json().hash("shared"))} == set(added) - removed
        assert [cart.key for cart in refilled if cart != {"figs": 2}] == []


@pytest.mark.parametrize("checkout", long_except(["discard", "delete"], "discard"))
def test_a_checkout_and_an_addition_on_two_sides_of_a_partition_both_last(checkout):
    with Cluster(4) as cluster, cluster.client(timeout=60) as db:
        db.put("cart", b"")
        replicas = [each.node for each in db.get_record("cart", explain=True).explain.replicas]
        db.delete("cart")
        db.wait_converged()
        cart = db.as_json().hash("cart")
        cart["figs"] = 2
        db.wait_converged()
        sides = [replicas[:2], [each for each in cluster.ids if each not in replicas[:2]]]
        left, right = cluster.route("left"), cluster.route("right")
        cluster.partition(sides)
        left.reach(*sides[0])
        right.reach(*sides[1])
        with Client(left.url, timeout=60) as till, Client(right.url, timeout=60) as tab:
            if checkout == "discard":
                till.hash("cart").discard("figs")
            else:
                till.hash("cart").delete()
            tab.as_json().hash("cart")["limes"] = 1
        cluster.heal()
        db.wait_converged()
        assert dict(cart.items()) == {"limes": 1}


@pytest.mark.long
def test_removed_items_leave_no_record_even_if_a_replica_missed_their_removal():
    items = {f"item {number}": 1 for number in range(scaled(300, soak=20_000))}
    settings = "[limits]\nexchange_interval_ms = 500\nexchange_grace_ms = 300\n"
    with Cluster(3, settings=settings, links=False) as cluster, cluster.client(timeout=60) as db:

        def records():
            return [cluster.metric(node, "records") for node in cluster.ids]

        def has_only_one_header_and_one_item():
            cluster.advance(300)  # Each stage of the cleanup has a grace period.
            return records() == [2] * 3

        kept, emptied, deleted = map(db.as_json().hash, ("kept", "emptied", "deleted"))
        kept["figs"] = 2
        for cart in (kept, emptied, deleted):
            cart.update(items)
        until(lambda: min(records()) > 3 * len(items), what="the replication of all items")
        cluster.kill("n3")
        kept.discard(*items)
        emptied.discard(*items)
        deleted.delete()
        cluster.start("n3")
        db.wait_converged()

        until(has_only_one_header_and_one_item, within_s=200, what="the cleanup")
        assert [dict(cart.items()) for cart in (kept, emptied, deleted)] == [{"figs": 2}, {}, {}]
