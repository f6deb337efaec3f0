"""The calls of both clients that change a cluster while it serves.

Tests: tests/unit/client/admin/test_admin_api.py, tests/unit/client/admin/test_plans.py.
Source: docs/client.md.
Left out: what can be asked for (`changes`, `plans`), and having it made (`making`).
"""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from datetime import timedelta

from kvclient._admin import change_requests, plans
from kvclient._admin.plans import Plan
from kvclient._admin.transfers import Transfers
from kvclient._calls.async_connection import AsyncConnection
from kvclient._transport.topology_change import make
from kvproto import kv_pb2 as pb

ANSWER_S = 2.0
"""How long one node is waited for that says what moves."""


class AsyncAdminApi:
    """The calls of AsyncClient that change its cluster."""

    _connection: AsyncConnection

    async def create_keyspace(
        self,
        name: str,
        *,
        n: int | None = None,
        r: int | None = None,
        w: int | None = None,
        sloppy: bool | None = None,
        resolve: str | None = None,
        ttl: float | timedelta | None = None,
        durability: str | None = None,
        timeout: float | None = None,
    ) -> None:
        """Make a keyspace, which can be used at once. The settings are those of cluster.toml.

        Raises: InvalidRequest, also if there is one of that name; Unavailable: nothing was changed;
        Uncertain.
        """
        wanted = change_requests.keyspace_settings(
            name, n=n, r=r, w=w, sloppy=sloppy, resolve=resolve, ttl=ttl, durability=durability
        )
        await self._make(change_requests.creation(wanted), timeout=timeout)

    async def alter_keyspace(
        self,
        name: str,
        *,
        n: int | None = None,
        r: int | None = None,
        w: int | None = None,
        sloppy: bool | None = None,
        resolve: str | None = None,
        ttl: float | timedelta | None = None,
        durability: str | None = None,
        timeout: float | None = None,
    ) -> None:
        """Give a keyspace other settings; those that are not named stay. `ttl=0` takes it away.

        Raises: UnknownKeyspace; otherwise as `create_keyspace`.
        """
        wanted = change_requests.keyspace_settings(
            name, n=n, r=r, w=w, sloppy=sloppy, resolve=resolve, ttl=ttl, durability=durability
        )
        await self._make(change_requests.alteration(wanted), timeout=timeout)

    async def drop_keyspace(self, name: str, *, timeout: float | None = None) -> None:
        """Give up a keyspace and all that is in it, for good.

        Raises: UnknownKeyspace; otherwise as `create_keyspace`.
        """
        await self._make(change_requests.removal(name), timeout=timeout)

    async def plan(self, *wanted: str, timeout: float | None = None) -> Plan:
        """Return what changes of members would move and cost, made together; nothing is changed.

        They are written as for the command: `plan("remove n2", "add n6 10.0.0.6:7001")`.

        Raises: InvalidRequest where they cannot be made; Unavailable.
        """
        changes = plans.changes_of(wanted)
        return await self._connection.call(
            lambda cluster, left_s: plans.ask(cluster, changes, left_s), timeout
        )

    async def change(self, wanted: Plan | str, *, timeout: float | None = None) -> None:
        """Have a plan carried out, or changes as `plan` takes them; copies move from then on.

        Raises: StalePlan if the cluster has changed since; otherwise as `create_keyspace`.
        """
        asked, epoch = plans.wanted_by(wanted)
        await self._make(*asked, epoch=epoch, timeout=timeout)

    async def transfers(self, *, timeout: float = ANSWER_S) -> Transfers:
        """Return what is on its way to other nodes."""
        return await self._connection.call(plans.transfers, timeout, default_s=ANSWER_S)

    async def _make(self, *wanted: pb.Change, timeout: float | None, epoch: int = 0) -> None:
        await self._connection.call(
            lambda cluster, left_s: make(cluster, wanted, left_s, epoch=epoch), timeout
        )
