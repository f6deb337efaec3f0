"""Questions about the cluster: to one node, or to several until the first has answered.

Laws: nobody is waited for beyond the time-out; whoever is still being asked when an answer is there
is left alone; who may only be starting is asked again, who is something else is not; that nobody
answered says who was tried.
Tests: tests/unit/client/test_seeds.py and test_aio.py.
Source: docs/client.md. Left out: what is asked, and what follows from it (`cluster`).
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Generic, TypeAlias, TypeVar

from kvclient.errors import KVError, PermissionDenied, Reply, Unauthenticated, Unavailable
from kvproto import kv_pb2 as pb
from kvproto.status import Code, StreamEnded, is_denial, login_failure
from kvproto.stream import ask
from kvproto.tls import TLS

CONFLICTS_A_PAGE = 500

T = TypeVar("T")

Seat: TypeAlias = "tuple[pb.Topology, pb.Status, str]"
"""What a seed answered, and its address."""
Question: TypeAlias = Callable[[str, float], Coroutine[Any, Any, T]]
"""Asks an address, for so many seconds at most."""

_PASSING = (
    Code.UNAVAILABLE,
    Code.DEADLINE_EXCEEDED,
    Code.CANCELLED,
    Code.RESOURCE_EXHAUSTED,
)
"""How a node fails that may only be starting, or a name that nobody has yet."""


async def first_answer(
    addresses: Iterable[str],
    question: Question[T],
    timeout_s: float,
    *,
    stagger_s: float,
    pauses_s: tuple[float, float] | None = None,
) -> T:
    """Return what the first of several nodes says; the next is asked when one is slow.

    Args:
        addresses: whom to ask, in this order.
        question: asks one.
        timeout_s: for all of it.
        stagger_s: how long one that is slow has to itself.
        pauses_s: who is not there, or not ready, is asked again after the first, then after twice
            as long each time, up to the second; None: never.

    Raises: Unavailable, saying what was tried: when the time is over, or nobody is left to ask;
    Unauthenticated, if any of them does not know who is asking; PermissionDenied, if one denies the
    request and none answers it.
    """
    race = _Race(addresses, question, timeout_s, stagger_s=stagger_s, pauses_s=pauses_s)
    try:
        return await race.winner()
    finally:
        await race.close()


class _Race(Generic[T]):
    """Nodes that are being asked; the first to answer wins."""

    def __init__(
        self,
        addresses: Iterable[str],
        question: Question[T],
        timeout_s: float,
        *,
        stagger_s: float,
        pauses_s: tuple[float, float] | None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._question = question
        self._stagger_s = stagger_s
        self._pauses_s = pauses_s
        self._began = self._loop.time()
        self._ends_at = self._began + timeout_s
        self._fresh = deque(addresses)
        self._away: dict[str, float] = {}
        """Those that are to be asked again, and when."""
        self._paused_s: dict[str, float] = {}
        self._asked: dict[asyncio.Task[T], str] = {}
        self._replies: dict[str, Reply] = {}
        self._login_failure = ""
        """Why a node refused the login, which waiting does not change; empty if none did."""
        self._denial = ""
        """Why a node denied the request; empty if none did."""

    async def winner(self) -> T:
        """Return the first answer. Raises: Unavailable, Unauthenticated, PermissionDenied."""
        while (now := self._loop.time()) < self._ends_at:
            self._ask_next(now)
            is_final = self._login_failure or self._denial
            if not self._asked and (is_final or not self._away) and not self._fresh:
                break
            if (winner := await self._first(self._next_at(now) - now)) is not None:
                return winner.result()
        raise self._nobody()

    async def close(self) -> None:
        """Ask nobody any more."""
        for task in self._asked:
            task.cancel()
        await asyncio.gather(*self._asked, return_exceptions=True)

    def _ask_next(self, now: float) -> None:
        due = [address for address, at in self._away.items() if at <= now]
        if self._fresh:
            due.append(self._fresh.popleft())
        for address in due:
            self._away.pop(address, None)
            question = self._question(address, self._ends_at - now)
            self._asked[self._loop.create_task(question)] = address

    def _next_at(self, now: float) -> float:
        """Return when somebody is to be asked whatever happens until then, or all is over."""
        next_at = now + self._stagger_s if self._fresh else math.inf
        return min(self._ends_at, next_at, *self._away.values())

    async def _first(self, wait_s: float) -> asyncio.Task[T] | None:
        """Return the winner; None when one failed or the wait is over."""
        if not self._asked:
            await asyncio.sleep(wait_s)
            return None
        done, _ = await asyncio.wait(
            self._asked, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
        )
        for task in done:
            address, error = self._asked.pop(task), task.exception()
            if error is None:
                return task
            self._note(address, error)
        return None

    def _note(self, address: str, error: BaseException) -> None:
        now = self._loop.time()
        after_ms = round((now - self._began) * 1000, 1)
        self._replies[address] = Reply(address, f"unreached: {error}", after_ms)
        code = error.status.code if isinstance(error, StreamEnded) else Code.UNKNOWN
        if code is Code.UNAUTHENTICATED and not self._login_failure:
            self._login_failure = login_failure(address, str(error))
        if isinstance(error, StreamEnded) and is_denial(error.status) and not self._denial:
            self._denial = error.status.details
            # The others get one chance each: this node may not know a right that was just granted.
            self._ends_at = min(self._ends_at, now + self._stagger_s * (len(self._fresh) + 1))
        is_passing = code in _PASSING
        if self._pauses_s is not None and is_passing:
            first_s, most_s = self._pauses_s
            pause_s = min(max(2 * self._paused_s.get(address, 0.0), first_s), most_s)
            self._paused_s[address] = pause_s
            self._away[address] = now + pause_s

    def _nobody(self) -> KVError:
        after_ms = round((self._loop.time() - self._began) * 1000, 1)
        for address in (*self._asked.values(), *self._fresh):
            self._replies.setdefault(address, Reply(address, "pending", after_ms))
        every = tuple(self._replies.values())
        if self._denial:
            return PermissionDenied(self._denial, replies=every)
        if self._login_failure:
            return Unauthenticated(self._login_failure, replies=every)
        tried = "; ".join(f"{reply.node}: {reply.answer}" for reply in every)
        return Unavailable(f"no node of the cluster could be reached: {tried}", replies=every)


class UnaryCaller:
    """Asks nodes about their cluster, each question over a connection of its own."""

    def __init__(self, tls: TLS | None) -> None:
        """Args: `tls` is what nodes are shown; None: all is said in clear."""
        self.tls = tls
        self.cluster_id = b""
        """Once it is known, nodes of other clusters refuse the questions."""

    async def ask(
        self,
        address: str,
        method: str,
        request: Any,
        answer: Callable[..., T],
        timeout_s: float,
        *,
        service: str = "Cluster",
    ) -> T:
        """Return what a node answers. Raises: StreamEnded."""
        path, data = f"/kvnode.v1.{service}/{method}", request.SerializeToString()
        data = await ask(
            address, path, data, timeout_s=timeout_s, tls=self.tls, cluster_id=self.cluster_id
        )
        said: T = answer.FromString(data)  # type: ignore[attr-defined]
        return said

    async def said_by(
        self, address: str, method: str, request: Any, answer: Callable[..., T], timeout_s: float
    ) -> T | None:
        """Return what a node says; None if it does not answer. Raises: PermissionDenied."""
        try:
            return await self.ask(address, method, request, answer, timeout_s)
        except StreamEnded as ended:
            if is_denial(ended.status):
                raise PermissionDenied(ended.status.details) from ended
            return None

    async def seat(self, address: str, timeout_s: float) -> Seat:
        """Return what a seed says of its cluster and of itself. Raises: StreamEnded."""
        topology = asyncio.create_task(
            self.ask(address, "GetTopology", pb.GetTopologyRequest(), pb.Topology, timeout_s)
        )
        status = asyncio.create_task(
            self.ask(address, "GetStatus", pb.GetStatusRequest(), pb.Status, timeout_s)
        )
        try:
            await asyncio.gather(topology, status)
        finally:
            # Where one has failed, the other would go on alone.
            topology.cancel()
            status.cancel()
            await asyncio.gather(topology, status, return_exceptions=True)
        return topology.result(), status.result(), address

    async def conflicts_at(
        self, address: str, timeout_s: float, *, keyspace: str, state: str, most: int
    ) -> list[pb.Conflict] | None:
        """Return the conflicts that a node lists; None unless it answers each page in time."""
        found: list[pb.Conflict] = []
        asked = pb.ListConflictsRequest(keyspace=keyspace, state=state, limit=CONFLICTS_A_PAGE)
        while len(found) < most:
            page = await self.said_by(
                address, "ListConflicts", asked, pb.ListConflictsResponse, timeout_s
            )
            if page is None:
                return None
            found += page.conflicts
            if not page.next:
                break
            asked.after = page.next
        return found
