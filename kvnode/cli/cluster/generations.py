"""Detects that a keyspace was flushed or dropped while a command was copying its keys.

A scan's cursor notices that only between two of its own pages, and a restore only at its next write
to that keyspace. A command that has gone on to other requests would end without an error.
"""

from __future__ import annotations

import asyncio
from typing import Self

import kvclient
from kvclient._transport.topology_codec import topology_of
from kvnode.cli import admin_rpc
from kvnode.cli.errors import CommandError


class GenerationGuard:
    """Ends a `with` block with CommandError if one of its keyspaces was flushed or dropped."""

    def __init__(self, client: kvclient.Client | kvclient.AsyncClient) -> None:
        self._client = client
        self._expected: dict[str, int] = {}

    def add(self, keyspace: str) -> None:
        """Guard a keyspace from now on, unless it does not exist or is guarded already."""
        if generation := self._client.topology.generations.get(keyspace):
            self._expected.setdefault(keyspace, generation)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if _needs_check(error):
            self._check()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if _needs_check(error):
            await asyncio.to_thread(self._check)

    def _check(self) -> None:
        # The nodes announce such a change, but the last response can overtake the announcement.
        fetched = admin_rpc.topology(member.address for member in self._client.topology.members)
        newest = self._client.topology
        if fetched is not None and fetched.epoch > newest.epoch:
            newest = topology_of(fetched)
        for name, generation in self._expected.items():
            if newest.generations.get(name) != generation:
                raise CommandError(f"keyspace {name!r} was flushed or dropped during the command")


def _needs_check(error: BaseException | None) -> bool:
    """Return whether a block has succeeded, or may have failed because its cursor was outdated."""
    return error is None or isinstance(error, kvclient.InvalidRequest)
