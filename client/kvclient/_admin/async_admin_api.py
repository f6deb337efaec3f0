"""Client methods that change the keyspaces and the members of a running cluster."""

# ruff: noqa: ASYNC109 -- every call takes a timeout, by design
from __future__ import annotations

from datetime import timedelta
from typing import Any

from kvclient._admin import change_requests, outcomes, plans
from kvclient._admin.confirmations import ChangeResult, make_and_confirm
from kvclient._admin.existing_keyspaces import create_unless_exists
from kvclient._admin.plans import Plan
from kvclient._admin.transfers import Transfers
from kvclient._calls.async_connection import AsyncConnection
from kvclient._calls.call_hook import CallKind
from kvproto import kv_pb2 as pb

CHANGE_TIMEOUT_S = 600.0
"""The default timeout of `wait_changed`, in seconds."""
ANSWER_S = 2.0
"""The default timeout of `transfers`, in seconds."""


class AsyncAdminApi:
    """The methods of AsyncClient that change keyspaces and members."""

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
        isolate_commands: bool | None = None,
        feed: float | timedelta | None = None,
        notify_keyspace_events: str | None = None,
        max_bytes: int | str | None = None,
        evict: str | None = None,
        consistency: str | None = None,
        home: str | None = None,
        exist_ok: bool = False,
        timeout: float | None = None,
    ) -> ChangeResult:
        """Create a keyspace, which can be used as soon as the call returns.

        The settings and their defaults are those of a keyspace in cluster.toml.

        Args:
            name: The name of the keyspace.
            n: The replication factor. Defaults to 3, or to the number of nodes if that is less.
            r: Replicas that must answer a read. Defaults to a majority of n.
            w: Replicas that must acknowledge a write. Defaults to a majority of n.
            sloppy: Whether a fallback node may take the place of an unreachable replica (sloppy
                quorum). Defaults to True.
            resolve: How concurrent versions are resolved: "majority" (the default), "newest", or
                "siblings" to return them all.
            ttl: The default TTL of values, in whole seconds or as a timedelta. Without it, values
                do not expire.
            durability: "fsync" (the default) syncs a write to disk before acknowledging it;
                "periodic" syncs it shortly afterwards.
            isolate_commands: Whether concurrent Redis commands on the same keys are isolated from
                each other. Defaults to True. False is faster.
            feed: How long the change feed retains changes, in whole seconds or as a timedelta. By
                default there is no feed.
            notify_keyspace_events: The flags that select Redis's keyspace notifications, such as
                "KEA". Flags that include expiries turn the feed on.
            max_bytes: The approximate limit on the live keys and values that each node holds, in
                bytes or as text such as "5MB". By default there is none.
            evict: What happens at the limit: "none" (the default) refuses writes with StorageFull,
                and "lru" deletes the least recently used keys.
            consistency: The replicas that a request waits for if there are several regions, which
                then determine n, r and w: "global" (the default) is a majority of all replicas,
                "local" a majority in the client's region, and "each" a majority in every region.
                "local" requires that `resolve` is "newest" or "siblings".
            home: The region in which conditional calls are proposed. Defaults to the first region.
            exist_ok: Succeed if the keyspace exists, also if another client is creating it at the
                same time. That needs neither the `admin` right nor a majority of the nodes. The
                keyspace must have every setting that this call names, so leave out those that an
                operator may alter.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The change's epoch, and the nodes that have not confirmed it. For a keyspace that
            existed, the epoch is the current one.

        Raises:
            InvalidRequest: The name or a setting is invalid, or the keyspace already exists, and
                `exist_ok` is false or a named setting differs (the reason is `keyspace_exists`).
            PermissionDenied: The user lacks the `admin` right.
            Unavailable: A majority of the nodes could not be reached. Nothing was changed.
            Uncertain: The change may or may not have been made.
        """
        wanted = change_requests.keyspace_settings(
            name, n=n, r=r, w=w, sloppy=sloppy, resolve=resolve, ttl=ttl, durability=durability
        )
        others: dict[str, Any] = {
            "isolate_commands": isolate_commands,
            "feed": feed,
            "flags": notify_keyspace_events,
            "max_bytes": max_bytes,
            "evict": evict,
            "consistency": consistency,
            "home": home,
        }
        changes = change_requests.creation(wanted, **others)
        if not exist_ok:
            return await self._make(*changes, timeout=timeout)
        given = change_requests.given_settings(wanted, **others)
        return await self._connection.call(
            lambda cluster, left_s: create_unless_exists(cluster, changes, given, left_s),
            timeout,
            name="create_keyspace",
            kind=CallKind.CHANGE,
        )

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
        isolate_commands: bool | None = None,
        feed: float | timedelta | None = None,
        notify_keyspace_events: str | None = None,
        max_bytes: int | str | None = None,
        evict: str | None = None,
        consistency: str | None = None,
        home: str | None = None,
        timeout: float | None = None,
    ) -> ChangeResult:
        """Change the settings of a keyspace. Settings that are omitted keep their values.

        A new n, r, w or consistency level takes effect later, and can be cancelled until then.
        `wait_changed` waits for it.

        Args:
            name: The name of the keyspace.
            n: The replication factor. Raising it copies data in the background; see `transfers`.
            r: Replicas that must answer a read.
            w: Replicas that must acknowledge a write.
            sloppy: Whether a fallback node may take the place of an unreachable replica.
            resolve: How concurrent versions are resolved: "majority", "newest" or "siblings".
            ttl: The default TTL of values, in whole seconds or as a timedelta. 0 removes it.
            durability: "fsync" or "periodic"; see `create_keyspace`.
            isolate_commands: Whether Redis commands are isolated; see `create_keyspace`.
            feed: The retention of the change feed, in whole seconds or as a timedelta. 0 turns the
                feed off, which expires its cursors.
            notify_keyspace_events: The flags of Redis's keyspace notifications, or "" for none.
            max_bytes: The size limit per node, in bytes or as text such as "5MB". 0 removes it.
            evict: "none" or "lru"; see `create_keyspace`.
            consistency: "local", "global" or "each". With several regions, reads use the new level
                once all replicas have caught up; see `transfers`.
            home: The region in which conditional calls are proposed, or "" for the first region.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The change's epoch, and the nodes that have not confirmed it.

        Raises:
            UnknownKeyspace: The keyspace does not exist.
            InvalidRequest: A setting is invalid, or none was given.
            PermissionDenied: The user lacks the `admin` right.
            Unavailable: A majority of the nodes could not be reached. Nothing was changed.
            Uncertain: The change may or may not have been made.
        """
        wanted = change_requests.keyspace_settings(
            name, n=n, r=r, w=w, sloppy=sloppy, resolve=resolve, ttl=ttl, durability=durability
        )
        changes = change_requests.alteration(
            wanted,
            isolate_commands=isolate_commands,
            feed=feed,
            flags=notify_keyspace_events,
            max_bytes=max_bytes,
            evict=evict,
            consistency=consistency,
            home=home,
        )
        return await self._make(*changes, timeout=timeout)

    async def drop_keyspace(self, name: str, *, timeout: float | None = None) -> ChangeResult:
        """Permanently delete a keyspace and all its data.

        Args:
            name: The name of the keyspace.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The change's epoch, and the nodes that have not confirmed it.

        Raises:
            UnknownKeyspace: The keyspace does not exist.
            InvalidRequest: The name is invalid, or the cluster refuses to drop this keyspace.
            PermissionDenied: The user lacks the `admin` right.
            Unavailable: A majority of the nodes could not be reached. Nothing was changed.
            Uncertain: The change may or may not have been made.
        """
        return await self._make(change_requests.removal(name), timeout=timeout)

    async def plan(self, *wanted: str, timeout: float | None = None) -> Plan:
        """Estimate the cost of topology changes, without making them.

        Args:
            *wanted: The changes to make together, in the syntax of the CLI: `plan("remove n2", "add
                n6 10.0.0.6:7001")` or `plan("regroup")`.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The data that would move and the time that it would take. Pass the plan to `change` to
            apply it.

        Raises:
            InvalidRequest: A change is malformed or not possible in this cluster.
            PermissionDenied: The user may not plan changes.
            Unavailable: No node could compute the plan.
        """
        changes = plans.changes_of(wanted)
        return await self._connection.call(
            lambda cluster, left_s: plans.request_plan(cluster, changes, left_s),
            timeout,
            name="plan",
        )

    async def change(self, wanted: Plan | str, *, timeout: float | None = None) -> ChangeResult:
        """Apply a topology change, and return once the cluster has agreed on it.

        Rebalancing then continues in the background, and can still be cancelled. `wait_changed`
        waits for the change to complete, and `transfers` reports its progress.

        Args:
            wanted: A plan from `plan`, or changes in the syntax that `plan` takes.
            timeout: Seconds for the whole call, including retries. Defaults to the client's
                timeout.

        Returns:
            The change's epoch, and the nodes that have not confirmed it.

        Raises:
            StalePlan: The topology has changed since the plan was made.
            InvalidRequest: A change is malformed or not possible in this cluster.
            PermissionDenied: The user lacks the `admin` right.
            Unavailable: A majority of the nodes could not be reached. Nothing was changed.
            Uncertain: The change may or may not have been made.
        """
        changes, epoch = plans.changes_and_epoch(wanted)
        return await self._make(*changes, epoch=epoch, timeout=timeout)

    async def wait_changed(self, made: ChangeResult, *, timeout: float = CHANGE_TIMEOUT_S) -> None:
        """Wait until rebalancing has ended, and check that it has completed a change.

        Args:
            made: The result of `change` or `alter_keyspace`.
            timeout: The maximum number of seconds to wait.

        Raises:
            ChangeCancelled: The change was cancelled, or another change has superseded it.
            Timeout: Rebalancing has not ended in time. The message says what it is waiting for.
            PermissionDenied: The user may not plan changes.
        """
        if not isinstance(made, ChangeResult):
            raise TypeError(f"made must be a ChangeResult, got {type(made).__name__}")
        await self._connection.call(
            lambda cluster, left_s: outcomes.wait_changed(cluster, made, left_s),
            timeout,
            name="wait_changed",
            default_s=CHANGE_TIMEOUT_S,
        )

    async def transfers(self, *, timeout: float = ANSWER_S) -> Transfers:
        """Report the progress of rebalancing.

        Args:
            timeout: Seconds to wait for the nodes' responses.

        Returns:
            The partitions, nodes and keyspaces that are still changing, according to the node with
            the newest topology.

        Raises:
            Unavailable: No node responded.
        """
        return await self._connection.call(
            plans.transfers, timeout, name="transfers", default_s=ANSWER_S
        )

    async def _make(
        self, *wanted: pb.Change, timeout: float | None, epoch: int = 0
    ) -> ChangeResult:
        return await self._connection.call(
            lambda cluster, left_s: make_and_confirm(cluster, wanted, left_s, epoch=epoch),
            timeout,
            name="change",
            kind=CallKind.CHANGE,
        )
