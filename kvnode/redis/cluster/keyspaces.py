"""Creates, alters and flushes keyspaces for Redis commands, by proposing topology changes.

Invariants:
- A flush succeeds only once every reachable member has its epoch. A client can therefore go on with
  any of those nodes, and none of them shows flushed data or writes to the old generation.
- A flush takes effect after its command began. Commands share only a proposal that is yet to start.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvnode.core.constants import KEYSPACE_NAME_BYTES_MAX
from kvnode.core.membership.paxos.proposal import Proposal, ProposalOutcome, ProposalResult
from kvnode.core.messages.events import Instant
from kvnode.core.node import Node
from kvnode.core.ring.changes import (
    DEFAULT_KEYSPACE,
    FLUSH_ID_PREFIX,
    AlterKeyspace,
    Change,
    CreateKeyspace,
    FlushKeyspaces,
)
from kvnode.core.ring.types import KEYSPACE_SETTINGS
from kvnode.redis.protocol.arguments import integer
from kvnode.redis.protocol.replies import CommandError
from kvnode.runtime.clock import now_us
from kvproto.text.formatting import listed

_AGREEMENT_S = 10.0
"""The seconds in which the members must agree on a change."""
_SPREADING_S = 10.0
"""The seconds in which the reachable members must confirm its epoch."""
_CATCH_UP_S = 0.5
"""The seconds for which this node waits for news that its peers may already have."""
_POLL_S, _POLL_S_MAX = 0.001, 0.05
_ERROR_CODES = {ProposalResult.UNAVAILABLE: "NOREPLICAS", ProposalResult.UNCERTAIN: "UNCERTAIN"}
DATABASES: Final = (DEFAULT_KEYSPACE, *(f"db{number}" for number in range(1, 16)))
"""The keyspace of each database number."""


def keyspace_name(argument: bytes) -> str:
    """Return the keyspace that an argument of SELECT names, or raise CommandError."""
    try:
        number = integer(argument)
    except CommandError:
        # Surrogates are not printable, so invalid UTF-8 names no keyspace.
        return argument[: KEYSPACE_NAME_BYTES_MAX + 1].decode(errors="surrogateescape")
    if not -(1 << 31) <= number < 1 << 31:
        raise CommandError("value is out of range, value must between -2147483648 and 2147483647")
    if not 0 <= number < len(DATABASES):
        raise CommandError("DB index is out of range")
    return DATABASES[number]


class KeyspaceChanges:
    """Makes the topology changes of one node's Redis commands. The caller checks permissions.

    Args:
        node: The node's core.
        why_isolated: Returns why this node is not part of a live cluster, or "".
        request_topology: Asks the peers whether they have a newer topology.
        wake: Schedules an iteration of the node's main loop.
    """

    def __init__(
        self,
        node: Node,
        *,
        why_isolated: Callable[[], str],
        request_topology: Callable[[], None],
        wake: Callable[[], None],
    ) -> None:
        self._node = node
        self._why_isolated = why_isolated
        self._request_topology = request_topology
        self._wake = wake
        self._proposing = asyncio.Lock()
        self._waiting: dict[Change, asyncio.Task[ProposalOutcome]] = {}
        """The flushes that have not been proposed yet."""

    async def exists(self, name: str) -> bool:
        """Return whether a keyspace exists, even if another node has only just created it."""
        self._request_topology()
        return await _until(lambda: self._has(name), _CATCH_UP_S)

    async def create(self, name: str) -> bool:
        """Create a keyspace with the settings of the default one. Return False if it exists.

        Raises:
            CommandError: The keyspace does not exist, and could not be created.
        """
        ends_at = _agreement_deadline()
        async with self._proposing:
            if self._has(name):
                return False
            default = self._node.topology.keyspace(DEFAULT_KEYSPACE)
            change = CreateKeyspace(
                name, {each: getattr(default, each) for each in KEYSPACE_SETTINGS}
            )
            outcome = await self._propose(os.urandom(16), (change,), ends_at)
        if not self._has(name):
            raise _error(f"cannot create keyspace {name}", outcome)
        return outcome.result is ProposalResult.MADE

    async def set_notifications(self, names: list[str], flags: str) -> int:
        """Set the notification flags of keyspaces, and return the epoch of that change.

        Raises:
            CommandError: The change was not made, or is not confirmed.
        """
        changes = tuple(AlterKeyspace(name, {"notify_keyspace_events": flags}) for name in names)
        ends_at = _agreement_deadline()
        async with self._proposing:
            outcome = await self._propose(os.urandom(16), changes, ends_at)
        if outcome.result is not ProposalResult.MADE:
            raise _error("cannot set notify-keyspace-events", outcome)
        await self._confirm(outcome.epoch, "change", "the old flags may still apply")
        return outcome.epoch

    async def flush(self, names: tuple[str, ...]) -> int:
        """Empty those of these keyspaces that exist, and return the epoch of that change.

        Raises:
            CommandError: The flush was not made, or is not confirmed.
        """
        change = FlushKeyspaces(names)
        if change not in self._waiting:
            self._waiting[change] = asyncio.create_task(self._flush(change, _agreement_deadline()))
        outcome = await self._waiting[change]
        if outcome.result is not ProposalResult.MADE:
            raise _error("cannot flush", outcome)
        await self._confirm(outcome.epoch, "flush", "clients may still see the old data")
        return outcome.epoch

    async def _confirm(self, epoch: int, action: str, consequence: str) -> None:
        """Wait until every reachable member has an epoch, or raise CommandError."""
        if not await _until(lambda: not self._behind(epoch), _SPREADING_S):
            raise CommandError(
                f"the {action} was made in epoch {epoch}, but is not confirmed by "
                f"{listed(self._behind(epoch))}, where {consequence}",
                "UNCERTAIN",
            )

    async def _flush(self, change: FlushKeyspaces, ends_at: Instant) -> ProposalOutcome:
        async with self._proposing:
            del self._waiting[change]
            return await self._propose(FLUSH_ID_PREFIX + os.urandom(8), (change,), ends_at)

    async def _propose(
        self, change_id: bytes, changes: tuple[Change, ...], ends_at: Instant
    ) -> ProposalOutcome:
        if why := self._why_isolated():
            return ProposalOutcome(ProposalResult.UNAVAILABLE, why=why)
        pending: asyncio.Future[ProposalOutcome] = asyncio.get_running_loop().create_future()

        def done(outcome: ProposalOutcome) -> None:
            with suppress(asyncio.InvalidStateError):  # The node is stopping.
                pending.set_result(outcome)

        self._node.propose(Proposal(change_id, changes, ends_at, done))
        self._wake()
        return await pending

    def _has(self, name: str) -> bool:
        return self._node.topology.keyspace(name) is not None

    def _behind(self, epoch: int) -> list[str]:
        """Return the ids of the other reachable members that have not reported an epoch."""
        view = self._node.rebalancer.view
        return [
            member.id
            for member in self._node.topology.members
            if member.number != self._node.number and view.is_behind(member.number, epoch)
        ]


def _agreement_deadline() -> Instant:
    return Instant(now_us() + int(1e6 * _AGREEMENT_S))


def _error(what: str, outcome: ProposalOutcome) -> CommandError:
    return CommandError(f"{what}: {outcome.why}", _ERROR_CODES.get(outcome.result, "ERR"))


async def _until(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Wait until a condition holds, or for `timeout_s` seconds. Return whether it holds."""
    ends_at, pause_s = now_us() + 1e6 * timeout_s, _POLL_S
    while not condition():
        if now_us() >= ends_at:
            return False
        await asyncio.sleep(pause_s)
        pause_s = min(1.5 * pause_s, _POLL_S_MAX)
    return True
