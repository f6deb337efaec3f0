"""Unary calls about the cluster, sent to one node or to several until one responds.

Invariants:
- No call waits beyond its timeout, and none is retried after its client has closed.
- When one node responds, the requests to the others are cancelled.
- A node that may only be starting is retried. A node that failed for another reason is not.
- If no node responds, the error lists the addresses that were tried.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Generic, TypeAlias, TypeVar

from kvclient._routing.retry import WAS_CLOSED
from kvclient._transport.version_gate import VersionGate
from kvclient.errors import KVError, PermissionDenied, Reply, Unauthenticated, Unavailable
from kvproto import kv_pb2 as pb
from kvproto.formats.reasons import Reason
from kvproto.formats.replica_answers import PENDING, UNREACHED
from kvproto.transport.status import Code, Status, StreamEnded, is_denial, login_failure
from kvproto.transport.stream import call_unary
from kvproto.transport.tls import TLS

CONFLICTS_A_PAGE = 500

T = TypeVar("T")

SeedInfo: TypeAlias = "tuple[pb.Topology, pb.Status, str]"
"""A seed's topology, status and address."""
Request: TypeAlias = Callable[[str, float], Awaitable[T]]
"""A function that sends a request, given a node's address and a timeout in seconds."""
GiveUp: TypeAlias = Callable[[Status, float], None]
"""A function that receives the latest failure's status, and the seconds since the call began."""

_TRANSIENT = (
    Code.UNAVAILABLE,
    Code.DEADLINE_EXCEEDED,
    Code.CANCELLED,
    Code.RESOURCE_EXHAUSTED,
)
"""Transient failures: the node may still be starting, or its host name may not resolve yet."""
_UNCHECKED = ("GetStatus", "GetTopology", "ChangeTopology")
"""The methods that do not wait for the version gate. The first two are how a client gets to know a
node, and each ChangeTopology follows a GetStatus of its own.
"""


async def first_answer(
    addresses: Iterable[str],
    request: Request[T],
    timeout_s: float,
    *,
    closed: asyncio.Future[None],
    stagger_s: float,
    pauses_s: tuple[float, float] | None = None,
    give_up: GiveUp | None = None,
) -> T:
    """Return the first response from several nodes, trying the next one when a node is slow or
    fails.

    Args:
        addresses: The nodes to try, in order.
        request: Sends the request to one node.
        timeout_s: The timeout for the whole call.
        closed: Completes when the client closes, which ends the call as its timeout would.
        stagger_s: How long to wait for a slow node before also trying the next.
        pauses_s: The first and the maximum backoff for retrying a node that is unreachable or not
            ready. The backoff doubles each time. None disables retries.
        give_up: Called after each failure once every node has failed. It may raise an error to end
            the call before its timeout.

    Raises:
        Unavailable: The timeout passed, or every node failed. The message lists the nodes tried.
        Unauthenticated: A node rejected the credentials, and no node answered the request.
        PermissionDenied: A node denied the request, and no node answered it.
    """
    race = _Race(
        addresses,
        request,
        timeout_s,
        closed=closed,
        stagger_s=stagger_s,
        pauses_s=pauses_s,
        give_up=give_up,
    )
    try:
        return await race.winner()
    finally:
        await race.close()


class _Race(Generic[T]):
    """One request to several nodes. The first response wins."""

    def __init__(
        self,
        addresses: Iterable[str],
        request: Request[T],
        timeout_s: float,
        *,
        closed: asyncio.Future[None],
        stagger_s: float,
        pauses_s: tuple[float, float] | None,
        give_up: GiveUp | None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._request = request
        self._closed = closed
        self._stagger_s = stagger_s
        self._pauses_s = pauses_s
        self._give_up = give_up
        self._began = self._loop.time()
        self._ends_at = self._began + timeout_s
        self._fresh = deque(addresses)
        self._retry_at: dict[str, float] = {}
        """The addresses to retry, with the time of each retry."""
        self._paused_s: dict[str, float] = {}
        self._in_flight: dict[asyncio.Future[T], str] = {}
        self._replies: dict[str, Reply] = {}
        self._login_failure = ""
        """The error message of a node that rejected the credentials, which a retry cannot fix;
        empty if no node did.
        """
        self._denial = ""
        """The error message of a node that denied permission for the request; empty if no node
        did.
        """

    async def winner(self) -> T:
        """Return the first response, or raise the errors listed in `first_answer`."""
        while (now := self._loop.time()) < self._ends_at and not self._closed.done():
            self._send_next(now)
            is_final = self._login_failure or self._denial
            if not self._in_flight and (is_final or not self._retry_at) and not self._fresh:
                break
            if (winner := await self._first(self._next_at(now) - now)) is not None:
                return winner.result()
        raise self._failure()

    async def close(self) -> None:
        """Cancel the outstanding requests."""
        for task in self._in_flight:
            task.cancel()
        if self._in_flight:
            await asyncio.gather(*self._in_flight, return_exceptions=True)

    def _send_next(self, now: float) -> None:
        due = [address for address, at in self._retry_at.items() if at <= now]
        if self._fresh:
            due.append(self._fresh.popleft())
        for address in due:
            self._retry_at.pop(address, None)
            request = self._request(address, self._ends_at - now)
            self._in_flight[asyncio.ensure_future(request, loop=self._loop)] = address

    def _next_at(self, now: float) -> float:
        """Return the time of the next scheduled request, or the deadline if that is earlier."""
        next_at = now + self._stagger_s if self._fresh else math.inf
        return min(self._ends_at, next_at, *self._retry_at.values())

    async def _first(self, wait_s: float) -> asyncio.Future[T] | None:
        """Return the first successful request, or None if a request failed or `wait_s` passed."""
        # This is `asyncio.wait` with fewer function calls. Every scan page passes here.
        woken = self._loop.create_future()

        def wake(_: object = None) -> None:
            if not woken.done():
                woken.set_result(None)

        timer = self._loop.call_later(wait_s, wake)
        self._closed.add_done_callback(wake)
        for task in self._in_flight:
            task.add_done_callback(wake)
        try:
            await woken
        finally:
            timer.cancel()
            self._closed.remove_done_callback(wake)
            for task in self._in_flight:
                task.remove_done_callback(wake)
        for task in [task for task in self._in_flight if task.done()]:
            address, error = self._in_flight.pop(task), task.exception()
            if error is None:
                return task
            status = (
                error.status if isinstance(error, StreamEnded) else Status(Code.UNKNOWN, str(error))
            )
            self._note(address, status)
            if self._give_up is not None and self._have_all_failed():
                self._give_up(status, self._loop.time() - self._began)
        return None

    def _have_all_failed(self) -> bool:
        return not self._fresh and all(each in self._replies for each in self._in_flight.values())

    def _note(self, address: str, status: Status) -> None:
        now = self._loop.time()
        after_ms = round((now - self._began) * 1000, 1)
        code = status.code
        # A retry that runs out of time must not hide the cause that the node gave earlier.
        if code is not Code.DEADLINE_EXCEEDED or address not in self._replies:
            self._replies[address] = Reply(address, f"{UNREACHED}: {status.details}", after_ms)
        if code is Code.UNAUTHENTICATED and not self._login_failure:
            self._login_failure = login_failure(address, status)
        if is_denial(status) and not self._denial:
            self._denial = status.details
            # Still try each remaining node once, because this node may not know yet of a permission
            # that was just granted.
            self._ends_at = min(self._ends_at, now + self._stagger_s * (len(self._fresh) + 1))
        is_transient = code in _TRANSIENT and status.reason is not Reason.REQUEST_TOO_LARGE
        if self._pauses_s is not None and is_transient:
            first_s, most_s = self._pauses_s
            pause_s = min(max(2 * self._paused_s.get(address, 0.0), first_s), most_s)
            self._paused_s[address] = pause_s
            self._retry_at[address] = now + pause_s

    def _failure(self) -> KVError:
        after_ms = round((self._loop.time() - self._began) * 1000, 1)
        for address in (*self._in_flight.values(), *self._fresh):
            self._replies.setdefault(address, Reply(address, PENDING, after_ms))
        every = tuple(self._replies.values())
        if self._closed.done():
            every = tuple(
                Reply(each.node, f"{UNREACHED}: {WAS_CLOSED}", after_ms) for each in every
            )
        if self._denial:
            return PermissionDenied(self._denial, replies=every)
        if self._login_failure:
            return Unauthenticated(self._login_failure, replies=every)
        tried = "; ".join(f"{reply.node}: {reply.answer}" for reply in every)
        return Unavailable(f"no node of the cluster could be reached: {tried}", replies=every)


class UnaryCaller:
    """Makes unary calls to nodes, each on a new connection."""

    def __init__(self, tls: TLS | None) -> None:
        """Use the credentials `tls`, or plaintext if it is None."""
        self.tls = tls
        self.versions = VersionGate(tls)
        self.cluster_id = b""
        """The cluster's id. Once known, it is sent with each call, so that a node of another
        cluster refuses the call.
        """

    async def call(
        self,
        address: str,
        method: str,
        request: Any,
        answer: Callable[..., T],
        timeout_s: float,
        *,
        service: str = "Cluster",
    ) -> T:
        """Call a method on one node and return its response, or raise StreamEnded."""
        path, data = f"/kvnode.v1.{service}/{method}", request.SerializeToString()
        if method not in _UNCHECKED:
            loop = asyncio.get_running_loop()
            deadline = loop.time() + timeout_s
            await self.versions.check(address, timeout_s, includes_lookup=True)
            timeout_s = deadline - loop.time()
        data = await self._send(address, path, data, timeout_s)
        response: T = answer.FromString(data)  # type: ignore[attr-defined]
        if isinstance(response, pb.Status):
            self.versions.on_status(address, response)
        return response

    async def try_call(
        self, address: str, method: str, request: Any, answer: Callable[..., T], timeout_s: float
    ) -> T | None:
        """Like `call`, but return None if the node does not respond.

        Raises:
            PermissionDenied: The node denied the request.
        """
        try:
            return await self.call(address, method, request, answer, timeout_s)
        except StreamEnded as ended:
            if is_denial(ended.status):
                raise PermissionDenied(ended.status.details) from ended
            return None

    async def fetch(self, address: str, method: str, *, timeout_s: float) -> bytes:
        """Call GetStatus or GetTopology, and return the encoded response."""
        return await self._send(address, f"/kvnode.v1.Cluster/{method}", b"", timeout_s)

    async def _send(self, address: str, path: str, data: bytes, timeout_s: float) -> bytes:
        return await call_unary(
            address,
            path,
            data,
            timeout_s=timeout_s,
            tls=self.tls,
            cluster_id=self.cluster_id,
            includes_lookup=True,
        )

    async def statuses(self, addresses: Sequence[str], timeout_s: float) -> dict[str, pb.Status]:
        """Return the status of each node that reports one in time, by address."""
        found: dict[str, pb.Status] = {}

        async def fetch(address: str) -> None:
            request = pb.GetStatusRequest()
            with suppress(StreamEnded):
                found[address] = await self.call(
                    address, "GetStatus", request, pb.Status, timeout_s
                )

        await asyncio.gather(*map(fetch, addresses))
        return found

    async def seed_info(self, address: str, timeout_s: float) -> SeedInfo:
        """Return a seed's topology, status and address, or raise StreamEnded."""
        topology = asyncio.create_task(
            self.call(address, "GetTopology", pb.GetTopologyRequest(), pb.Topology, timeout_s)
        )
        status = asyncio.create_task(
            self.call(address, "GetStatus", pb.GetStatusRequest(), pb.Status, timeout_s)
        )
        try:
            await asyncio.gather(topology, status)
        finally:
            # If one call failed, cancel the other.
            topology.cancel()
            status.cancel()
            await asyncio.gather(topology, status, return_exceptions=True)
        return topology.result(), status.result(), address

    async def conflicts_at(
        self, address: str, timeout_s: float, *, keyspace: str, state: str, most: int
    ) -> list[pb.Conflict] | None:
        """Return the conflicts that a node lists, or None if the request for any page fails."""
        found: list[pb.Conflict] = []
        request = pb.ListConflictsRequest(keyspace=keyspace, state=state, limit=CONFLICTS_A_PAGE)
        while len(found) < most:
            page = await self.try_call(
                address, "ListConflicts", request, pb.ListConflictsResponse, timeout_s
            )
            if page is None:
                return None
            found += page.conflicts
            if not page.next:
                break
            request.after = page.next
        return found
