"""A script or a transaction stores all of its writes or none, and overwrites nobody's updates."""

from __future__ import annotations

import itertools
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

import pytest

import kvclient
from tests.support.clients.resp import RespClient
from tests.support.measurements import report_measurements
from tests.support.processes.cluster_state import owners
from tests.support.processes.nodes import until
from tests.support.scale import scaled
from tests.support.workloads.tears import errors_in, interrupt

pytestmark = pytest.mark.slow

PAUSE_S = 3
NOT_APPLIED = {"NOREPLICAS", "NOTAPPLIED", "TRYAGAIN"}
SPIN = "for _ = 1, tonumber(ARGV[1]) do end"


def connect(nodes, name):
    return RespClient(nodes.node(name).address)


def answer(redis, *command):
    """Return the reply to a command that may be repeated until it succeeds."""
    return until(lambda: not errors_in(reply := redis(*command)) and [reply], what=command[0])[0]


def is_uncertain(reply):
    """Return whether a reply leaves the outcome open. An unexpected error fails the test."""
    codes = {error.code for error in errors_in(reply)}
    assert codes <= {"UNCERTAIN", *NOT_APPLIED}, reply
    return "UNCERTAIN" in codes


@contextmanager
def repeating(nodes, callers):
    """Repeat each `(node, call)` in a thread, with a connection to the node as its argument.

    Yields:
        A function that waits until each caller has made three more calls.
    """
    calls, ends = Counter(), threading.Event()

    def work(number, name, call):
        with connect(nodes, name) as redis:
            while not ends.is_set():
                call(redis)
                calls[number] += 1

    def wait_for_calls():
        wanted = [calls[number] + 3 for number in range(len(callers))]
        until(
            lambda: all(calls[n] >= x or workers[n].done() for n, x in enumerate(wanted)),
            what="the progress of all callers",
        )

    with ThreadPoolExecutor(len(callers)) as pool:
        workers = [pool.submit(work, number, *each) for number, each in enumerate(callers)]
        try:
            yield wait_for_calls
        finally:
            ends.set()
    for worker in workers:
        worker.result()


# ---- A killed node ----


def test_a_killed_node_tears_no_script_or_transaction(survivors, rng):
    torn, counts = [], Counter()
    for number in range(scaled(2, soak=30)):
        survivors.start()
        survivors.wait_linked()
        victim = survivors.ids[number % 3]
        address, kill = survivors.node(victim).address, partial(survivors.kill, victim)
        runs = interrupt(address, kill, prefix=f"tear{number}", clients=8, rng=rng)
        survivors.wait_linked()  # The others have then read all that the dead node had sent.
        counts.update(run.kind for run in runs)
        for name in survivors.local.running():
            with connect(survivors, name) as redis:
                torn += [(run, x) for run in runs if not run.is_intact(x := run.stored(redis))]
    kinds = Counter(run.kind for run in {run for run, _ in torn})
    assert not torn, f"{dict(kinds)} were torn, of {dict(counts)}"


@pytest.mark.long
def test_retried_increments_and_pops_count_once_beside_scripts(survivors):
    """The scripts add a larger amount, so that the score shows the two counts apart."""
    large, members = 1_000_000, [b"%d" % number for number in range(1_000)]
    increment = "return redis.call('ZINCRBY', KEYS[1], ARGV[1], 'total')"
    pop = "return redis.call('ZPOPMIN', KEYS[1])"
    added, popped, uncertain = [], [], []

    def resolved(call):
        try:
            return call()
        except kvclient.Uncertain as error:
            return error.resolve()

    def typed_increment(_):
        resolved(partial(scores.incr, "total"))
        added.append(1)

    def typed_pop(_):
        try:
            popped.append(resolved(queue.pop_min)[0])
        except KeyError:
            time.sleep(0.01)

    def script_increment(redis):
        if is_uncertain(reply := redis("EVAL", increment, 1, "scores", large)):
            uncertain.append(increment)
        elif not errors_in(reply):
            added.append(large)

    def script_pop(redis):
        if is_uncertain(reply := redis("EVAL", pop, 1, queue_key)):
            uncertain.append(pop)
        elif not errors_in(reply):
            popped.extend(reply[:1])

    with survivors.client(timeout=60) as db:
        # Typed calls go to a key's first replica, so both keys need the same one.
        victim, *others = owners(db, b"scores")
        keys = (b"queue%d" % number for number in itertools.count())
        queue_key = next(key for key in keys if owners(db, key)[0] == victim)
        scores, queue = db.sorted_set("scores"), db.sorted_set(queue_key)
        queue.update({member: int(member) for member in members})
        calls = [script_increment, script_pop, *2 * [typed_increment, typed_pop]]
        with repeating(survivors, [*itertools.product(others, calls)]) as wait_for_calls:
            wait_for_calls()
            survivors.kill(victim)
            wait_for_calls()
    with connect(survivors, others[0]) as redis:
        by_scripts, by_calls = divmod(int(answer(redis, "ZSCORE scores total")), large)
        found = Counter(popped + answer(redis, "ZRANGE", queue_key, 0, -1))
    assert by_calls == added.count(1)
    assert 0 <= by_scripts - added.count(large) <= uncertain.count(increment)
    assert [member for member, count in found.items() if count > 1] == []
    assert len(set(members) - set(found)) <= uncertain.count(pop)


# ---- A paused node ----


class Period(NamedTuple):
    start: float
    end: float

    def contains(self, other):
        return self.start <= other.start and other.end <= self.end

    def overlaps(self, other):
        return self.start <= other.end and other.start <= self.end


class DrainedSet:
    """A set to which producers add members, and which one worker drains."""

    def __init__(self, key):
        self.key = key
        self.added = {}
        """The period of each acknowledged member's SADD."""
        self.drained = set()
        self.uncertain = []
        """For each uncertain drain, the period in which the members that it read were added."""
        self._numbers = itertools.count()
        self._emptied = time.monotonic()

    def add(self, redis):
        member, start = b"%d" % next(self._numbers), time.monotonic()
        if not errors_in(redis("SADD", self.key, member)):
            self.added[member] = Period(start, time.monotonic())
        time.sleep(0.02)  # Otherwise the worker would mostly wait for the key, and not hold it.

    def drain(self, redis):
        start = time.monotonic()
        reply = redis.pipeline(["MULTI", f"SMEMBERS {self.key}", f"DEL {self.key}", "EXEC"])[-1]
        if is_uncertain(reply):
            self.uncertain.append(Period(self._emptied, time.monotonic()))
        elif not errors_in(reply):
            self.drained.update(reply[0])
            self._emptied = start

    def vanished(self, redis):
        """Yield the SADD's period of each missing member, and whether the worker got an error."""
        for member in self.added.keys() - self.drained - {*answer(redis, "SMEMBERS", self.key)}:
            yield self.added[member], any(map(self.added[member].overlaps, self.uncertain))


@pytest.mark.long
def test_a_paused_drain_deletes_no_member_that_it_does_not_return(survivors):
    """Several sets are drained at once, so that the pause begins inside some transaction."""
    sets = [DrainedSet(f"drained:{number}") for number in range(12)]
    callers = [("n1", each.drain) for each in sets]
    callers += [(name, each.add) for each, name in zip(sets, itertools.cycle(["n2", "n3"]))]
    with repeating(survivors, callers) as wait_for_calls:
        wait_for_calls()
        survivors.local.signal("n1", signal.SIGSTOP)
        paused = time.monotonic()
        try:
            time.sleep(PAUSE_S)
        finally:
            survivors.local.signal("n1", signal.SIGCONT)
        pause = Period(paused, time.monotonic())
        wait_for_calls()
    with connect(survivors, "n2") as redis:
        vanished = [found for each in sets for found in each.vanished(redis)]
    silently = sum(not is_reported for _, is_reported in vanished)
    added = sum(len(each.added) for each in sets)
    report_measurements(
        "drains through a pause",
        added=added,
        uncertain_drains=sum(len(each.uncertain) for each in sets),
        vanished_with_an_error=len(vanished) - silently,
        vanished_from_the_pause=sum(pause.contains(period) for period, _ in vanished),
    )
    assert not silently, f"{silently} of {added} acknowledged members vanished without an error"


# ---- A healthy cluster ----


@pytest.mark.parametrize(
    ("read", "write"), [("'GET', key", "'SET', key"), ("'HGET', key, 'n'", "'HSET', key, 'n'")],
    ids=["strings", "hashes"],
)  # fmt: skip
def test_scripts_with_undeclared_keys_in_opposite_order_lose_no_update(survivors, read, write):
    """Each script writes its first key before it uses the second, which the other then holds."""
    script = f"""
        local function get(key) return tonumber(redis.call({read})) or 0 end
        local function set(key, number) redis.call({write}, number) end
        local first = get(ARGV[2])
        set(ARGV[2], first)
        {SPIN}
        set(ARGV[3], get(ARGV[3]) + 1)
        set(ARGV[2], first + 1)
        return first + 1
    """
    keys = [f"opposite:{read}:{name}" for name in "ab"]
    rounds, barrier = scaled(3, soak=50), threading.Barrier(2, timeout=60)

    def work(name, order):
        with connect(survivors, name) as redis:
            replies = []
            answer(redis, "EVAL", "return 1", 0)  # This starts the node's Lua process.
            for _ in range(rounds):
                barrier.wait()
                replies.append(redis("EVAL", script, 0, 5_000_000, *order))
            return replies

    with ThreadPoolExecutor(2) as pool:
        replies = [*itertools.chain(*pool.map(work, ["n1", "n2"], [keys, keys[::-1]]))]
    numbers = [reply for reply in replies if isinstance(reply, int)]
    with connect(survivors, "n3") as redis:
        get = f"local key = KEYS[1] return redis.call({read})"
        first, second = (int(answer(redis, "EVAL", get, 1, key) or 0) for key in keys)
    assert len(numbers) <= first == second <= len(numbers) + sum(map(is_uncertain, replies))
    assert len(set(numbers)) == len(numbers) >= rounds, replies


@pytest.mark.long
def test_the_first_watch_of_a_large_hash_notices_a_change_of_any_field(survivors):
    fields = [word for number in range(1_000) for word in (f"field{number}", "old")]

    def commits(key, *changed):
        assert redis("WATCH", key) == b"OK"
        for field in changed:
            assert other("HSET", key, field, "new") == 0
        return redis.pipeline(["MULTI", f"SET {key}:done 1", "EXEC"])[-1] == [b"OK"]

    with connect(survivors, "n1") as redis, connect(survivors, "n2") as other:
        missed = []
        for number in range(0, 1_000, 1_000 // scaled(10, soak=100)):
            answer(other, "HSET", key := f"watched:{number}", *fields)
            if commits(key, f"field{number}") or redis("EXISTS", f"{key}:done"):
                missed.append(number)
        assert missed == []
        until(lambda: commits(key), what="the commit of a transaction on an unchanged hash")


# ---- A client that gives up ----


def spins_per_second(redis):
    """Return the speed of `SPIN`. The fastest of some short runs depends least on other load."""
    spins, times = 3_000_000, []
    for _ in range(10):
        start = time.monotonic()
        answer(redis, "EVAL", SPIN, 0, spins)
        times.append(time.monotonic() - start)
    return spins / min(times)


@pytest.mark.parametrize(
    ("setup", "writes", "read", "keys"),
    [
        ("SET {} 1", "redis.call('INCR', KEYS[1])", "return redis.call('GET', KEYS[1])", 1),
        (
            "ZADD {} 1 job",
            "redis.call('ZREM', KEYS[1], 'job') redis.call('RPUSH', KEYS[2], 'job')",
            "return {redis.call('ZCARD', KEYS[1]), redis.call('LLEN', KEYS[2])}",
            2,
        ),
    ],
    ids=["one string", "two typed keys"],
)
def test_a_long_script_stores_nothing_if_its_client_has_gone(survivors, setup, writes, read, keys):
    with connect(survivors, "n1") as redis:
        spins = int(3.5 * spins_per_second(redis))
        for attempt in range(4):  # The script can end too soon if the machine has become faster.
            names = [f"abandoned:{keys}:{attempt}:{number}" for number in range(keys)]
            answer(redis, setup.format(names[0]))
            before = answer(redis, "EVAL", read, keys, *names)
            with RespClient(survivors.node("n1").address, timeout=1.5) as impatient:
                try:
                    impatient("EVAL", f"{writes} {SPIN}", keys, *names, spins << attempt)
                except TimeoutError:
                    break
        else:
            pytest.fail("no script outlasted its client's timeout")
        # This script waits for the end of the other one, which has the same keys.
        assert answer(redis, "EVAL", read, keys, *names) == before
