"""kvclient's containers, `run_commands` and the gRPC call behind them, on a secured cluster."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, deque
from collections.abc import Iterator, MutableMapping, MutableSet, Sequence
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvclient
from kvclient import Right
from kvclient._calls.members import GROUP_MEMBERS
from kvclient.testing import Cluster
from kvproto import kv_pb2 as pb
from tests.support.clients.callers import KV, PASSWORD, Caller, client_of
from tests.support.processes.nodes import until, wait_for_topology

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def secured(secured: Cluster) -> Cluster:
    with secured.client(timeout=30) as db:
        rights = [Right("read", "default", "ann:"), Right("write", "default", "ann:")]
        db.create_user("ann", password=PASSWORD, rights=rights)
        wait_for_topology(db)
    return secured


@pytest.fixture
def db(secured) -> Iterator[kvclient.Client]:
    with secured.client(timeout=30) as client:
        yield client


def test_replies_and_errors_become_python_values(db):
    commands = [("SADD", "s", "a", 1), ("SCARD", "s"), ("SET", "k", 1.5), ("MGET", "k", "none")]
    assert db.run_commands(commands) == [2, 2, "OK", [b"1.5", None]]
    assert db.run_commands([]) == []
    for call in (lambda: db.get("s"), lambda: db.run_commands([("SADD", "k", "a")])):
        with pytest.raises(kvclient.WrongType, match=r"^wrong type: "):
            call()
    with pytest.raises(kvclient.PartialFailure, match="1 of 2 commands failed") as failure:
        db.run_commands([("INCR", "k"), ("INCR", "n")])
    assert isinstance(failure.value.results[0], kvclient.InvalidRequest)
    assert (failure.value.results[1], failure.value.retry_safe) == (1, False)
    with pytest.raises(kvclient.UnknownKeyspace):
        db.keyspace("nowhere").run_commands([("GET", "k")])


@pytest.mark.long
def test_only_one_of_concurrent_pops_gets_a_field_or_a_member(db):
    with ThreadPoolExecutor(6) as pool:
        for container, value in ((db.hash("taken"), b"v"), (db.sorted_set("ranked"), 1.0)):
            for _ in range(10):
                container["m"] = value
                taken = pool.map(container.pop, ["m"] * 6, [None] * 6)
                assert Counter(taken) == {value: 1, None: 5}


def test_commands_have_the_rights_of_their_caller(secured):
    with client_of(secured, "ann") as ann:
        assert ann.run_commands([("SADD", "ann:s", "a")]) == [1]
        for command in (("SADD", "bob:s", "a"), ("SCARD", "bob:s"), ("DEL", "ann:s", "bob:s")):
            with pytest.raises(kvclient.PermissionDenied, match="ann may not"):
                ann.run_commands([command])
        assert ann.run_commands([("KEYS", "ann:?")]) == [[b"ann:s"]]


def test_any_grpc_client_can_make_the_call(secured):
    commands = [pb.Command(arguments=[b"SADD", key, b"a"]) for key in (b"ann:grpc", b"bob:grpc")]
    with Caller(secured, "ann") as caller:
        reply = caller.call(KV + "Commands", pb.CommandsRequest(id=5, commands=commands))
    response = reply.parsed(pb.CommandsResponse)
    added, denied = response.replies
    assert (response.id, added.integer) == (5, 1)
    assert (denied.error.code, denied.error.cause) == ("NOPERM", pb.PERMISSION_DENIED)


def test_a_script_runs_with_the_rights_of_its_caller(secured):
    script = "return {redis.call('SADD', ARGV[1], 'a'), 'done'}"
    with client_of(secured, "ann") as ann:
        assert ann.run_commands([("EVAL", script, 0, "ann:script")]) == [[1, b"done"]]
        with pytest.raises(kvclient.KVError, match="ann may not"):
            ann.run_commands([("EVAL", script, 0, "bob:script")])


def test_containers_have_the_rights_of_their_user(secured, db):
    db.list("bob:jobs").append(b"secret")
    with client_of(secured, "ann") as ann:
        own, foreign = ann.list("ann:jobs"), ann.list("bob:jobs")
        own.append(b"job")
        for call in (foreign.popleft, foreign.length, lambda: own.move("bob:jobs", wait=30)):
            with pytest.raises(kvclient.PermissionDenied):
                call()
        assert own.popleft() == b"job"
    assert list(db.list("bob:jobs")) == [b"secret"]


# ---- containers ---------------------------------------------------------------------------------

MANY = 2 * GROUP_MEMBERS + 10
"""More members than a group of a bulk update, or a page of an iteration, has."""


def test_a_hash_is_a_mutable_mapping(db):
    user = db.hash("hash")
    assert isinstance(user, MutableMapping) and not user
    user["name"] = b"ada"
    user.update({"": b"", b"\xff": b"binary"})
    assert user == {b"name": b"ada", b"": b"", b"\xff": b"binary"}
    assert (len(user), "name" in user, 7 in user, user.get("none", 5)) == (3, True, False, 5)
    assert user.get_many(["none", "name"]) == [None, b"ada"]
    assert (user.setdefault("name", b"bob"), user.setdefault("new", b"n")) == (b"ada", b"n")
    assert (user.incr("n"), user.incr("n", -5), user.incr("x", 0.5)) == (1, -4, 0.5)
    assert (user.pop("new"), user.pop("new", None), user.discard("n", "x", "no")) == (b"n", None, 2)
    del user["name"]
    for call in (user.__getitem__, user.__delitem__, user.pop):
        with pytest.raises(KeyError):
            call("name")
    assert sorted(user.values()) == [b"", b"binary"]
    with pytest.raises(kvclient.WrongType):
        db.set("hash").add("a")
    with pytest.raises(TypeError, match="value must be bytes"):
        user.update({"valid": b"v", "invalid": "text"})
    assert "valid" not in user


def test_a_set_is_a_mutable_set(db):
    tags = db.set("set")
    assert isinstance(tags, MutableSet)
    tags |= {"a", b"b", "c", "d"}
    tags -= {"d"}
    tags &= {"a", b"b", "z"}
    tags.discard("none")
    assert tags == {b"a", b"b"} and tags | {b"e"} == {b"a", b"b", b"e"}
    assert sorted(tags.sample(5)) == [b"a", b"b"]
    tags.remove("a")
    assert tags.pop() == b"b"
    for call in (tags.pop, lambda: tags.remove("a")):
        with pytest.raises(KeyError):
            call()


def test_a_sorted_set_maps_members_to_scores_in_their_order(db):
    board = db.as_text().sorted_set("board")
    board.update({"c": 3, "a": -math.inf, "b": 2})
    board["d"] = 2
    assert list(board.items()) == [("a", -math.inf), ("b", 2), ("d", 2), ("c", 3)]
    assert (board.incr("b", 2.5), board["b"], board.setdefault("b", 0)) == (4.5, 4.5, 4.5)
    assert board.range(0, 2, reverse=True) == [("b", 4.5), ("c", 3)] and board.range(1, 1) == []
    assert list(board.between(2, 3, reverse=True)) == [("c", 3), ("d", 2)]
    assert (board.rank("d"), board.rank("d", reverse=True), board.length(2, 3)) == (1, 2, 2)
    assert (board.pop_min(), board.pop_max()) == (("a", -math.inf), ("b", 4.5))
    assert (board.pop("c"), board.discard_between(0, 2), len(board)) == (3, 1, 0)
    for call in (board.pop_min, lambda: board.rank("a"), lambda: board["a"]):
        with pytest.raises(KeyError):
            call()
    with pytest.raises(kvclient.InvalidRequest, match="NaN"):
        board["a"] = math.nan


def test_a_sorted_set_keeps_the_best_score_and_its_pops_can_wait(db):
    board = db.as_text().sorted_set("best")
    assert [board.keep_highest("ada", score) for score in (5, 3, 8)] == [True, False, True]
    assert [board.keep_lowest("bob", score) for score in (5, 8, 3)] == [True, False, True]
    assert (board.pop_max(wait=60), board.pop_min(wait=60)) == (("ada", 8), ("bob", 3))
    with pytest.raises(KeyError):
        board.pop_min(wait=0.05)


def test_a_hyperloglog_estimates_the_distinct_elements(db):
    monday, tuesday = db.hyperloglog("monday"), db.hyperloglog("tuesday")
    monday.update(f"user {number}" for number in range(MANY))
    tuesday.update(["user 1", "user 1"])
    tuesday.add(b"new")
    assert (len(monday), len(tuesday)) == (pytest.approx(MANY, rel=0.05), 2)
    both = tuesday.count("monday")
    tuesday.merge("monday")
    assert len(tuesday) == both == pytest.approx(MANY, rel=0.05)


def test_a_list_works_like_a_deque(db):
    jobs, model = db.as_json().list("deque"), deque()
    assert isinstance(jobs, Sequence)
    for each in (jobs, model):
        each.extend([1, {"a": 2}, None, 1])
        each.extendleft(["x", "y"])
        each.append(5)
        each.appendleft(0)
        each[-2] = 1
        each.remove("x")
    assert (jobs.pop(), jobs.popleft()) == (model.pop(), model.popleft())
    assert (list(jobs), list(reversed(jobs))) == (list(model), list(reversed(model)))
    assert (jobs.index(None), jobs.count(1), 1 in jobs, 9 in jobs) == (3, 2, True, False)
    for part in (slice(0), slice(1, -1), slice(-2, None), slice(-9, 9), slice(None, None, -2)):
        assert jobs[part] == list(model)[part]
    for call in (lambda: jobs[9], lambda: jobs.put(-9, 0), lambda: db.list("none").put(0, b"")):
        with pytest.raises(IndexError):
            call()
    with pytest.raises(ValueError, match="not in the list"):
        jobs.remove(9)
    jobs.trim(-1)
    assert jobs.move("deque 2") == 1
    for call in (jobs.pop, lambda: jobs.popleft(wait=0.0001), lambda: jobs.move("x", wait=0.05)):
        with pytest.raises(IndexError):
            call()


def test_a_json_view_removes_a_job_that_another_program_has_encoded(db):
    db.list("foreign").extend([b"not JSON", b'{"b": 2, "a": 1}', b'{"a":true}'])
    jobs = db.as_json().list("foreign")
    jobs.remove({"a": 1, "b": 2})
    with pytest.raises(ValueError, match="not in the list"):
        jobs.remove({"a": 1})
    assert list(db.list("foreign")) == [b"not JSON", b'{"a":true}']


def test_an_item_that_a_view_cannot_decode_is_in_the_error(db):
    db.list("undecodable").append(b"not JSON")
    with pytest.raises(kvclient.DecodeError) as error:
        db.as_json().list("undecodable").pop()
    assert error.value.value == b"not JSON"


def test_bulk_updates_and_iteration_cover_several_groups_and_pages(db):
    names = [b"%04d" % number for number in range(MANY)]
    db.hash("many:h").update((name, name) for name in names)
    db.set("many:s").update(names)
    db.sorted_set("many:z").update({name: int(name) // 400 for name in names})
    db.list("many:l").extend(names)
    assert sorted(db.hash("many:h").values()) == sorted(db.set("many:s")) == names
    assert list(db.sorted_set("many:z")) == list(db.list("many:l")) == names
    assert list(reversed(db.list("many:l"))) == names[::-1]


def test_the_ttl_of_a_typed_key_can_be_read_and_renewed_like_any_other(db):
    db.set("lasting").add("member")
    assert db.ttl("lasting") == math.inf
    assert db.touch("lasting", ttl=3_600)
    assert 3_000 < db.ttl("lasting") < 3_700


def test_a_container_expires_and_is_deleted_as_a_whole(db):
    tags = db.set("expiring")
    assert (tags.ttl(), tags.expire(60), tags.expire(math.inf)) == (None, False, False)
    tags.add("a")
    assert (tags.ttl(), tags.expire(math.inf), tags.expire(3_600)) == (math.inf, True, True)
    assert 3_000 < tags.ttl() <= 3_601
    assert tags.expire(math.inf) and tags.ttl() == math.inf
    assert tags.expire(kvclient.ExpiresAt(1)) and not tags.exists()
    tags.add("b")
    tags.clear()
    assert not tags


def test_async_containers_iterate_and_a_cancelled_pop_takes_nothing(secured):
    async def test():
        async with secured.async_client(timeout=30) as db:
            user, jobs = db.as_text().hash("async:h"), db.list("async:l")
            await user.update({"a": "1"})
            assert [each async for each in user.items()] == [("a", "1")]
            assert (await user.contains("a"), await user.length()) == (True, 1)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(jobs.popleft(wait=math.inf), 0.2)
            waiting = asyncio.create_task(jobs.popleft(wait=math.inf))
            await jobs.extend([b"first", b"second"])
            rest = await jobs.popleft(wait=60)
            assert sorted([await waiting, rest]) == [b"first", b"second"]

    asyncio.run(test())


def test_closing_the_client_ends_a_blocked_pop(secured):
    db = secured.client(timeout=30)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(db.list("never").pop, wait=math.inf)
        streams = db._connection.cluster.commands.streams
        until(lambda: any(each._waiting for each in [*streams._latest.values()]))
        db.close()
        assert isinstance(waiting.exception(60), kvclient.KVError | RuntimeError)


@pytest.mark.long
def test_no_write_is_lost_or_doubled_when_a_node_is_killed(secured, db):
    keys = [f"killed:{number}" for number in range(6)]
    done, doubted = Counter(), Counter()

    def work(key):
        for number in range(20):
            db.hash(f"{key}:h")[str(number)] = b"v"  # This is repeated, so it never fails.
            try:
                db.list(key).append(b"%d" % number)
                done[key, b"%d" % number] += 1
            except kvclient.Uncertain:
                doubted[key, b"%d" % number] += 1

    with ThreadPoolExecutor(len(keys)) as pool:
        workers = [pool.submit(work, key) for key in keys]
        until(lambda: len(done) > 10 or any(each.done() for each in workers))
        secured.kill("n1")
        try:
            for each in workers:
                each.result()
            stored = Counter((key, item) for key in keys for item in db.list(key))
            assert done <= stored <= done + doubted
            assert [len(db.hash(f"{key}:h")) for key in keys] == [20] * len(keys)
        finally:
            secured.start("n1")
            secured.wait_linked(60)
