"""Runs and interrupts the procedures of a list's home, on one node."""

import asyncio

from kvnode.redis.state.list_memory import ListMemories
from kvnode.redis.state.session import node_session
from tests.unit.runtime.builders import until


def session_of(site):
    return node_session(site.redis.host, "default")


async def at_home(site, procedure, key, *arguments):
    """Run the home's half of a command, as if the client's node had died before the reply."""
    return await site.run_steps(procedure(session_of(site), key, list(arguments)))


async def replace_home(site):
    """Continue with a new memory, as another home would. Return the old one."""
    await until(lambda: site.redis.is_idle)
    old, site.redis.host.lists = site.redis.host.lists, ListMemories()
    return old


def record_requests(site):
    seen, start = [], site.clients.executor.start

    def record(requests, *arguments, **options):
        seen.extend(requests)
        return start(requests, *arguments, **options)

    site.clients.executor.start = record
    return seen


async def stall(site, command, is_stalled, redis=None):
    """Start a command and hold back one of its steps. Return a function that lets it end."""
    executor, held = site.clients.executor, []
    start = executor.start

    def hold(requests, *arguments):
        if not any(map(is_stalled, requests)):
            return start(requests, *arguments)
        executor.start = start
        return held.append((requests, *arguments))

    executor.start = hold
    reply = asyncio.ensure_future((redis or site.connect()).pipeline(command))
    await until(lambda: held)

    async def resume():
        start(*held[0])
        return (await reply)[0]

    return resume
