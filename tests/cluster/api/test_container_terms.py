"""`r=`, `ttl=` and `Uncertain.resolve` for hashes, sets, sorted sets and lists."""

import asyncio
import math
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvclient
from kvclient import Unavailable, Uncertain
from kvclient.testing import Cluster
from tests.support.processes.nodes import until
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

ADDS = {
    "hash": lambda each, name, **options: each.put(name, b"1", **options),
    "set": lambda each, name, **options: each.add(name, **options),
    "sorted_set": lambda each, name, **options: each.put(name, 1, **options),
    "list": lambda each, name, **options: each.append(name.encode(), **options),
}


@pytest.fixture(scope="module")
def five():
    with Cluster(5) as started:
        yield started


@pytest.fixture
def kit(five):
    yield five
    five.reset()


def test_every_cart_can_be_changed_and_shown_with_two_of_five_nodes_down(kit):
    with kit.client(timeout=30) as db:
        carts = [db.hash(f"cart:{number}") for number in range(30)]
        for cart in carts:
            cart.put("figs", b"1", ttl=600)
        db.wait_converged()
        kit.kill("n1", "n2")
        for cart in carts:
            cart.put("plums", b"2", ttl=600)
            assert dict(cart.items(r=1)) == {b"figs": b"1", b"plums": b"2"}
        lost = next(x for x in carts if {"n1", "n2"} <= {*kit.replicas_of(x.key)})
        with pytest.raises(Unavailable):
            lost.get("figs", timeout=3)


def test_a_cart_can_be_changed_and_shown_on_both_sides_of_a_network_partition(kit):
    sides = {"a": ("n1", "n2"), "b": ("n3", "n4", "n5")}
    keys = (f"cart:{number}" for number in range(100))
    key = next(x for x in keys if len({"n1", "n2"} & {*kit.replicas_of(x)}) == 1)
    for name, nodes in sides.items():
        kit.route(name).reach(*nodes)
    kit.partition(list(sides.values()))
    for name in sides:
        with kvclient.Client(kit.route(name).url, timeout=30) as db:
            db.hash(key).put(name, b"1")
            assert dict(db.hash(key).items(r=1)) == {name.encode(): b"1"}
    kit.heal()
    with kit.client(timeout=30) as db:
        assert dict(db.hash(key).items(r=3)) == {b"a": b"1", b"b": b"1"}


@pytest.mark.long
def test_concurrent_writes_with_a_ttl_keep_it_through_a_kill_and_expire_with_their_key(kit):
    def fill(number):
        with kit.client(timeout=30) as db:
            for step in range(20):
                if (number, step) == (0, 10):
                    kit.kill(kit.replicas_of("hash")[0])
                for kind in ("hash", "set", "sorted_set"):
                    ADDS[kind](getattr(db, kind)(kind), f"{number}-{step}", ttl=600)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(fill, range(3)))
    with kit.client(timeout=30) as db:
        ADDS["list"](db.list("list"), "job", ttl=600)
        handles = [getattr(db, kind)(kind) for kind in ADDS]
        assert [len(each) for each in handles] == [60, 60, 60, 1]
        assert all(500 < each.ttl() <= 601 for each in handles)
        kit.advance(700)
        for kind, handle in zip(ADDS, handles, strict=True):
            ADDS[kind](handle, "new")
            assert (len(handle), handle.ttl()) == (1, float("inf"))


KEEPING = {
    "hash": [
        ("put", "a", 1), ("update", {"b": 1}), ("setdefault", "c", 1), ("incr", "d"),
        ("incr", "e", 0.5), ("discard", "a"),
    ],
    "set": [
        ("update", [*"abcd"]), ("add", "e"), ("discard", "a"), ("remove", "b"),
        ("difference_update", ["c"]),
    ],
    "sorted_set": [
        ("put", "a", 1), ("update", {"b": 2}), ("setdefault", "c", 3), ("incr", "d", 4),
        ("keep_highest", "e", 5), ("keep_lowest", "f", 6), ("discard", "a"),
        ("discard_between", 2, 3),
    ],
    "list": [("append", 1), ("appendleft", 2), ("extend", [3]), ("extendleft", [4])],
    "hyperloglog": [("add", "a"), ("update", ["a"]), ("merge", "absent")],
}  # fmt: skip


@pytest.mark.parametrize("kind", long_except(KEEPING, "hash", "list"))
def test_with_keep_ttl_every_write_sets_a_missing_ttl_and_keeps_an_existing_one(kit, kind):
    with kit.client(timeout=30) as db:
        without, having = (getattr(db.as_json(), kind)(key) for key in ("without", "having"))
        for place, (name, *arguments) in enumerate(KEEPING[kind]):
            getattr(without, name)(*arguments, ttl=900, keep_ttl=True)
            getattr(having, name)(*arguments, ttl=900 if place else 600, keep_ttl=True)
            assert 800 < without.ttl() <= 901 and 500 < having.ttl() <= 601, name
            without.expire(math.inf)


def test_an_increment_that_renews_the_ttl_shares_no_write_with_those_that_keep_it(kit):
    async def main():
        async with kit.async_client(timeout=30) as db:
            hits = db.hash("hits")
            await hits.incr("n", ttl=300)
            calls = [hits.incr("n", ttl=900 if x else 600, keep_ttl=x) for x in (True, True, False)]
            assert sorted(await asyncio.gather(*calls)) == [2, 3, 4]
            assert 500 < await hits.ttl() <= 601

    asyncio.run(main())


@pytest.mark.long
def test_the_window_of_steady_callers_on_different_nodes_ends_although_one_is_killed(kit):
    def hit(db):
        return [db.hash("hits").incr("n", ttl=600, keep_ttl=True) for _ in range(20)]

    def counts():
        return sorted(count for each in pool.map(hit, (one, other)) for count in each)

    first, *others = kit.replicas_of("hits")
    for node in others:
        kit.route(f"to-{node}").reach(node)
    one, other = (kvclient.Client(kit.route(f"to-{x}").url, timeout=30) for x in others)
    with one, other, ThreadPoolExecutor(2) as pool:
        assert counts() == [*range(1, 41)]
        kit.advance(400)
        kit.kill(first)
        assert counts() == [*range(41, 81)] and one.hash("hits").ttl() <= 201
        kit.advance(250)
        assert counts() == [*range(1, 41)] and 500 < one.hash("hits").ttl() <= 601


def test_resolve_completes_typed_writes_once_and_leaves_later_ones_alone(kit):
    route = kit.route()
    with kit.client(timeout=30) as db, kvclient.Client(route.url, timeout=30) as far:
        db.list("jobs").extend([b"first", b"second"])
        calls = {
            "incr": lambda **x: far.hash("cart").incr("figs", 2, **x),
            "put": lambda **x: far.hash("other").put("plums", b"1", **x),
            "score": lambda **x: far.sorted_set("scores").incr("ann", 3, **x),
            "pop": lambda **x: far.list("jobs").popleft(**x),
        }
        errors = {}
        for name, call in calls.items():
            for key in ("cart", "other", "scores", "jobs"):
                far.hash(key).exists()  # The write is sent at once only on a stream in use.
            route.drop_replies()
            with pytest.raises(Uncertain) as caught:
                call(timeout=1.5)
            errors[name] = caught.value
            route.heal()
        until(lambda: "plums" in db.hash("other"), what="the uncertain put")
        del db.hash("other")["plums"]
        for _ in range(2):
            results = {name: error.resolve() for name, error in errors.items()}
            assert results == {"incr": 2, "put": True, "score": 3, "pop": b"first"}
        assert (dict(db.hash("cart")), dict(db.hash("other"))) == ({b"figs": b"2"}, {})
        assert (dict(db.sorted_set("scores")), [*db.list("jobs")]) == ({b"ann": 3}, [b"second"])


LATER_WRITES = {
    "put, put": (lambda x: x.put("a", 2), lambda x: x.put("a", 3), {"a": 3}),
    "put, discard": (lambda x: x.put("b", 2), lambda x: x.discard("b"), {"a": 1}),
    "put, clear": (lambda x: x.put("b", 2), lambda x: x.clear(), {}),
    "put, other": (lambda x: x.put("a", 2), lambda x: x.put("b", 3), {"a": 2, "b": 3}),
    "discard, put": (lambda x: x.discard("a"), lambda x: x.put("a", 3), {"a": 3}),
    "clear, put": (lambda x: x.clear(), lambda x: x.put("b", 3), {"b": 3}),
    "setdefault": (lambda x: x.setdefault("b", 2), lambda x: x.discard("b"), {"a": 1}),
    "expire": (lambda x: x.expire(0.05), lambda x: x.expire(600), {"a": 1}),
}


@pytest.mark.parametrize("kind", long_except(["hash", "sorted_set"], "sorted_set"))
def test_a_resolved_write_that_was_never_applied_yields_to_later_ones(kit, kind):
    results = {}
    with kit.client(timeout=30) as db:
        for name, (first, later, expected) in LATER_WRITES.items():
            for fault in kit.each_fault(only=3):
                (handle := getattr(db.as_json(), kind)(name)).put("a", 1)
                with fault:
                    try:
                        first(handle)
                    except Uncertain as error:
                        later(handle)
                        error.resolve()
                        time.sleep(0.06)
                        results[name] = fault.outcome, dict(handle.items())
            assert results[name] == ("uncertain and never applied", expected), name


def test_a_list_can_be_read_from_its_only_replica(kit):
    with kit.client(timeout=30) as db:
        db.list("jobs").extend([b"a", b"b"])
        db.wait_converged()
        kit.kill(*{*kit.running} - {kit.replicas_of("jobs")[-1]})
        assert (db.list("jobs").range(r=1), db.list("jobs").length(r=1)) == ([b"a", b"b"], 2)


@pytest.mark.long
def test_wrong_clocks_of_a_client_and_a_node_lose_no_typed_write(kit, monkeypatch):
    for name in ("time", "time_ns"):
        real = getattr(time, name)
        monkeypatch.setattr(time, name, lambda real=real: real() // 2)
    kit.skew(kit.replicas_of("cart")[0], -5_000)
    with kit.client(timeout=30) as db:
        cart = db.hash("cart")
        for number in range(10):
            if number == 5:
                kit.pause(kit.replicas_of("cart")[0])
            cart.clear()
            cart.put("figs", b"1", ttl=600)
            assert cart.incr("figs", number) == number + 1
        kit.resume()
        assert dict(cart.items(r=3)) == {b"figs": b"10"}


@pytest.mark.parametrize("name", ["incr", "pop"])
def test_increments_and_pops_count_once_in_each_fault(kit, name):
    with kit.client(timeout=30) as db:
        call = {"incr": lambda: db.hash("h").incr("n"), "pop": db.list("l").popleft}[name]
        for fault in kit.each_fault():
            db.list("l").extend([b"1", b"2"])
            with fault:
                try:
                    result = call()
                except Uncertain as error:
                    result = error.resolve()
                except (Unavailable, kvclient.Timeout):
                    result = call()
            left = (dict(db.hash("h")), [*db.list("l")])
            expected = ({b"n": b"1"}, [b"1", b"2"]) if name == "incr" else ({}, [b"2"])
            assert (int(result), left) == (1, expected)


def test_a_large_trim_and_range_removal_continue_until_they_are_complete(kit):
    with kit.client(timeout=60) as db:
        items, scores = db.list("items"), db.sorted_set("scores")
        items.extend([b"%d" % number for number in range(4_200)])
        items.trim(2_100, -2_098)
        assert list(items) == [b"2100", b"2101"]
        scores.update({str(number): number for number in range(2_100)})
        assert scores.discard_between(1, 2_098) == 2_098
        assert scores.range() == [(b"0", 0), (b"2099", 2_099)]
