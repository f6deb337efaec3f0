"""Scripts and watched transactions through three nodes, also while one of them is killed."""

from __future__ import annotations

import os
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
import redis

from tests.support.clients.resp import Error, RespClient, packed
from tests.support.processes.cluster_state import owners
from tests.support.processes.nodes import until
from tests.support.scale import scaled

pytestmark = pytest.mark.slow

INCREMENT = """
    local number = (redis.call('get', KEYS[1]) or 0) + 1
    for _, key in ipairs(KEYS) do redis.call('set', key, number) end
    return number
"""


def by_script(client, keys):
    return client("EVAL", INCREMENT, len(keys), *keys)


def by_watch(client, keys):
    watched, value = client.pipeline([("WATCH", keys[0]), ("GET", keys[0])])
    if isinstance(watched, Error) or isinstance(value, Error):
        client("UNWATCH")
        return None
    number = int(value or 0) + 1
    reply = client.pipeline(["MULTI", *[("SET", key, number) for key in keys], "EXEC"])[-1]
    if not isinstance(reply, list):
        return reply
    return number if reply[0] == b"OK" else Error("UNCERTAIN")


def test_no_two_runs_get_the_same_number_while_a_node_is_killed(survivors):
    """One key is changed atomically, and a pair of keys under locks."""
    addresses, rounds = survivors.local.addresses, scaled(3, soak=200)
    groups = {"atomic": ["one"], "locked": ["first", "second"]}
    numbers = {group: [] for group in groups}
    in_doubt, done, ends = [], Counter(), threading.Event()

    def work(node, group, increment):
        with RespClient(addresses[node]) as client:
            try:
                while not ends.is_set():
                    if isinstance(reply := increment(client, groups[group]), int):
                        numbers[group].append(reply)
                        done[node, group, increment] += 1
                    elif reply is not None and reply.code not in (
                        "TRYAGAIN",
                        "NOTAPPLIED",
                        "NOREPLICAS",
                    ):
                        assert reply.code == "UNCERTAIN" or "script_ms" in reply.text, reply
                        in_doubt.append(group)
            except ConnectionError:
                assert node == 2
                in_doubt.append(group)

    def await_progress(nodes):
        """Wait until every node has served its share of both groups, so none is starved."""
        done.clear()
        wanted = [(node, group, by_script) for node in nodes for group in groups]
        until(lambda: all(done[each] >= rounds for each in wanted), within_s=240)

    with ThreadPoolExecutor(12) as pool:
        ways = [(group, each) for group in groups for each in (by_script, by_watch)]
        workers = [pool.submit(work, node, *way) for node in range(3) for way in ways]
        try:
            await_progress(range(3))
            survivors.kill(survivors.ids[2])
            await_progress(range(2))
        finally:
            ends.set()
            for worker in workers:
                worker.result()
    with RespClient(addresses[0]) as client:
        for group, keys in groups.items():
            last = until(lambda keys=keys: isinstance(n := by_watch(client, keys), int) and n)
            found, doubts = [*numbers[group], last], in_doubt.count(group)
            assert len(set(found)) == len(found) <= last
            assert last <= len(found) + doubts


def test_redis_py_loads_its_scripts_again_on_another_node(survivors):
    first, second, third = (
        redis.Redis.from_url(f"redis://{each}") for each in survivors.local.addresses
    )
    with first, second, third:
        script = first.register_script(INCREMENT + "-- not cached yet")
        assert script(["moved"]) == 1
        assert script(["moved"], client=second) == 2
        with third.pipeline() as pipeline:
            script(["moved"], client=pipeline)
            assert pipeline.get("moved").execute() == [3, b"3"]
        lock = first.lock("lock", timeout=1_000)
        assert lock.acquire(blocking=False)
        assert not second.lock("lock").acquire(blocking=False)
        lock.extend(1_000)
        assert third.ttl("lock") > 1_000
        lock.release()
        assert second.lock("lock").acquire(blocking=False)


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_an_endless_script_ends_with_its_node(survivors):
    name = survivors.ids[0]
    node = survivors.pid(name)

    def workers():
        found = []
        for process in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208
            with suppress(OSError):
                words = Path("/proc", process, "cmdline").read_bytes().split(b"\0")
                if b"%d" % node in words and any(b"worker_main" in each for each in words):
                    found.append(process)
        return found

    with RespClient(survivors.local.addresses[0]) as client:
        assert client("EVAL", "return 1", 0) == 1
        assert workers()
        endless = "redis.call('set', 'began', 1, 'nx') while 1 do end"  # That write cannot wait.
        client.socket.sendall(packed("EVAL", endless, 0))
        with RespClient(survivors.local.addresses[1]) as other:
            until(lambda: other("GET", "began") == b"1")
        survivors.kill(name)
    until(lambda: not workers(), what="the end of the workers")


def test_a_script_queues_every_job_although_the_lists_home_is_killed(survivors):
    script = """
        local due = redis.call('zrange', KEYS[1], 0, -1)
        redis.call('del', KEYS[1])
        for _, job in ipairs(due) do redis.call('rpush', KEYS[2], job) end
        return #due
    """
    jobs, local = [b"%d" % number for number in range(600)], survivors.local
    with survivors.client() as db:
        home, other, _ = owners(db, b"queue")
    address = local.addresses[survivors.ids.index(other)]
    with RespClient(address) as client, redis.from_url(f"redis://{address}") as observer:
        client("ZADD", "due", *[part for job in jobs for part in (job, job)])
        client.socket.sendall(packed("EVAL", script, 2, "due", "queue"))
        until(lambda: "cmdstat_rpush" in observer.info("commandstats"), what="the first push")
        survivors.kill(home)
        assert client.receive() == len(jobs)
        assert client("LRANGE", "queue", 0, -1) == jobs
