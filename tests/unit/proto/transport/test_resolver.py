"""Name lookups with a resolver that is slow, hangs, fails or changes its answers."""

import asyncio
import subprocess
import sys

import pytest

from kvproto.transport import resolver
from kvproto.transport.connection_race import connect_first
from kvproto.transport.resolver import Unresolved, resolve, resolve_blocking

OLD, NEW = "127.0.0.1", "127.0.0.2"


@pytest.fixture
def known(dns, monkeypatch):
    """A resolver that has answered for a.test so long ago that every call waits for it again."""
    monkeypatch.setattr(resolver, "_REUSE_S", 0)
    monkeypatch.setattr(resolver, "_RECENT_S", 0)
    dns.hosts["a.test"] = [OLD]
    assert resolve_blocking("a.test") == (OLD,)
    return dns


async def test_localhost_and_ip_addresses_are_resolved():
    assert OLD in await resolve("localhost")
    assert await resolve("::1") == ("::1",)


async def test_repeated_addresses_are_returned_once(dns):
    dns.hosts["a.test"] = [NEW, OLD, NEW]
    assert await resolve("a.test") == (NEW, OLD)


async def test_hanging_names_take_one_thread_each_and_delay_no_other_name(dns, monkeypatch):
    monkeypatch.setattr(resolver, "_REPEAT_S", 60)
    dns.hanging = {f"h{n}.test" for n in range(40)}
    dns.hosts["a.test"] = [OLD]
    waiting = [asyncio.create_task(resolve(name)) for name in [*dns.hanging] * 5]
    await asyncio.sleep(0)
    assert await resolve("a.test") == (OLD,)
    assert not any(task.done() for task in waiting)
    dns.release()
    await asyncio.gather(*waiting, return_exceptions=True)
    assert set(dns.lookups.values()) == {1}


async def test_a_retry_gets_the_answer_for_which_its_caller_did_not_wait(dns):
    dns.hosts["a.test"], dns.hanging = [OLD], {"a.test"}
    with pytest.raises(Unresolved, match="timed out"):
        await resolve("a.test", timeout_s=0.01)
    dns.release()
    dns.is_down = True
    assert await resolve("a.test", timeout_s=0) == (OLD,)


async def test_known_addresses_are_used_while_the_resolver_fails_or_hangs(known):
    known.is_down = True
    assert await resolve("a.test") == (OLD,)
    known.hanging.add("a.test")
    assert await resolve("a.test", timeout_s=0.02) == (OLD,)


async def test_a_slow_new_answer_is_preferred_to_an_old_one(known):
    known.hosts["a.test"], known.delay_s = [NEW], 0.15
    assert await resolve("a.test") == (NEW,)


async def test_a_name_that_seems_not_to_exist_keeps_its_addresses_until_it_has_others(known):
    del known.hosts["a.test"]
    assert await resolve("a.test") == (OLD,)
    with pytest.raises(Unresolved, match=r"b\.test"):
        await resolve("b.test")
    known.hosts["a.test"] = [NEW]
    assert await resolve("a.test") == (NEW,)


async def test_a_hanging_lookup_is_repeated_and_its_late_answer_ignored(known, monkeypatch):
    monkeypatch.setattr(resolver, "_REPEAT_S", 0)
    known.hanging.add("a.test")
    while known.lookups["a.test"] < 2:
        await resolve("a.test", timeout_s=0.1)
    known.hosts["a.test"], known.hanging = [NEW], set()
    assert await resolve("a.test") == (NEW,)
    known.release()
    known.is_down = True
    assert await resolve("a.test") == (NEW,)


def test_a_hanging_lookup_blocks_neither_a_forked_child_nor_the_exit():
    script = """
import asyncio, contextlib, os, socket, threading
from kvproto.transport.resolver import Unresolved, resolve
socket.getaddrinfo = lambda *_, **__: threading.Event().wait()
with contextlib.suppress(Unresolved):
    asyncio.run(resolve("a.test", timeout_s=0.01))
if os.fork() == 0:
    socket.getaddrinfo = lambda *_, **__: [(("127.0.0.1", 0),)]
    print(*asyncio.run(resolve("a.test")))
else:
    os.wait()
"""
    assert subprocess.check_output([sys.executable, "-c", script], timeout=30) == b"127.0.0.1\n"


async def test_the_last_of_many_dead_addresses_is_tried_within_the_timeout():
    async def connect(host):
        await asyncio.sleep(0 if host == "live" else 60)
        return host

    closed = []
    hosts = [*["dead"] * 5, "live"]
    assert await connect_first(hosts, connect, closed.append, timeout_s=1) == "live"
    assert not closed


async def test_a_connection_that_loses_the_race_is_closed():
    both, closed = asyncio.Barrier(2), asyncio.Queue()

    async def connect(host):
        await both.wait()
        return host

    winner = await connect_first([OLD, NEW], connect, closed.put_nowait, timeout_s=10)
    assert {winner, await asyncio.wait_for(closed.get(), 10)} == {OLD, NEW}
