"""Reads the stored form of typed keys, and runs their background jobs."""

from __future__ import annotations

from kvnode.redis.state.session import node_session
from kvnode.redis.values.headers import header_in, header_read, member_scan


async def stored_members(site, key):
    session = node_session(site.redis.host, "default")
    return len((await site.execute(member_scan(session, key))).keys)


async def stored_header(site, key):
    return header_in(await site.execute(header_read(node_session(site.redis.host, "default"), key)))


async def run_job(site, job, key):
    """Run a job as if the grace period had passed."""
    session = node_session(site.redis.host, "default")
    return await site.run_steps(job(session, key, site.redis.host.wall_ms() + 1_000))
