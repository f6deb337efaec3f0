"""Chooses the nodes for data commands, and completes what their attempts leave behind.

Invariants:
- A write follows every attempt on its keys that this client has given up.
- The claims of every item that a pop returns are confirmed, through another node if necessary, and
  those of any other item are given back.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine, Iterable, Sequence
from contextlib import suppress
from typing import Any, Protocol

from kvclient._base.key_names import describe
from kvclient._routing.command_links import End
from kvclient._routing.engine import Engine
from kvclient._routing.operation import ConnectionState
from kvclient._transport.command_streams import CommandStream, CommandStreams
from kvclient._transport.version_gate import VersionGate
from kvclient.errors import KVError
from kvproto import kv_pb2 as pb
from kvproto.formats.timestamps import LOGICAL_BITS
from kvproto.policy.command_retries import READS, is_idempotent
from kvproto.policy.key_lines import KeyLines
from kvproto.transport.status import StreamEnded
from kvproto.transport.tls import TLS

_CONFIRM_S = 20.0
"""How long a confirmation is repeated. By default, a claim stays for 30 seconds."""
_CONFIRMED_MAX = 256
"""Pops share a confirmation as long as it has at most this many items."""
_CLOSE_S = 2.0
"""How long a closing client waits for its confirmations."""

_AT_HOME = b"L", b"X"
"""The initials of the commands that read a list or a stream."""
_FINAL = (pb.UNKNOWN_KEYSPACE, pb.INVALID_REQUEST, pb.PERMISSION_DENIED, pb.UNAUTHENTICATED)

Answer = asyncio.Future[pb.CommandsResponse | KVError]

log = logging.getLogger("kvclient")


class Owner(Protocol):
    """The interface that the attempts need from the cluster connection that owns them."""

    engine: Engine
    tls: TLS | None
    versions: VersionGate

    @property
    def is_closed(self) -> bool:
        """Whether the client has been closed."""

    async def pause(self, seconds: float) -> None:
        """Sleep, but no longer than the client stays open."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in a task that is cancelled when the client closes."""


class CommandAttempts:
    """The command streams of one cluster connection, and the state that its calls share."""

    def __init__(self, cluster: Owner) -> None:
        self._cluster, self._loop = cluster, asyncio.get_running_loop()
        self._clock = cluster.engine.clock
        self.streams = CommandStreams(cluster.engine, cluster.tls, cluster.versions, self.give_back)
        self.lines: KeyLines[tuple[str, bytes, bytes], asyncio.Event] = KeyLines()
        """By keyspace, key and command, the calls in flight and those that wait for a turn."""
        self._abandoned: dict[tuple[str, bytes], End] = {}
        """By keyspace and key, the end of the abandoned attempts, until it has passed."""
        self._received: dict[tuple[CommandStream, str, bytes], list[pb.PopClaims]] = {}
        """By stream, keyspace and key, the claims whose confirmation has yet to be sent."""
        self._confirmations: set[asyncio.Task[None]] = set()

    def addresses(
        self, keyspace: str, key: bytes, commands: Sequence[Sequence[bytes]] = ()
    ) -> list[str]:
        """Return the nodes in a key's order of preference, but those that are failing last.

        Another replica comes first if `commands` can join a message to it. The commands on a key
        that is in use stay at its first replica, where they share their work.
        """
        router = self._cluster.engine.router
        partition = router.partition(keyspace, key)
        good: list[str] = []
        bad: list[str] = []
        for node in router.coordinators(partition, keyspace):
            is_bad = node.state >= ConnectionState.DRAINING or node in router.slow
            (bad if is_bad or self.streams.is_failing(node.address) else good).append(node.address)
        in_use = self.streams.keys_in_use
        if commands and in_use and key not in in_use and all(map(_suits_any_replica, commands)):
            replicas = (node.address for node in router.replicas(partition, keyspace))
            streams = self.streams.existing([each for each in replicas if each in good])
            if streams and streams[0].address == good[0]:
                good.remove(chosen := router.prefer_open_frame(streams, keyspace).address)
                good.insert(0, chosen)
        return good + bad

    def address_request(self, request: pb.CommandsRequest) -> None:
        """Set the fields of a request that depend on the client's topology and region."""
        router = self._cluster.engine.router
        request.consistency = router.consistency
        request.epoch = router.keyspace_epoch(request.keyspace)
        request.region = router.region if router.is_multi_region else ""

    # ---- attempts that got no response ----

    def abandon(self, keyspace: str, keys: list[bytes], end: End) -> None:
        """Note that an attempt on these keys may write until its end."""
        for key in keys:
            known = self._abandoned.get((keyspace, key), end)
            self._abandoned[keyspace, key] = End(*map(max, known, end))  # type: ignore[arg-type]
        self._loop.call_at(end.at, self._forget, keyspace, keys, end)

    def _forget(self, keyspace: str, keys: list[bytes], end: End) -> None:
        self._clock.tick(self._loop.time(), above=end.until)
        for key in keys:
            if self._abandoned.get((keyspace, key), end).at <= end.at:
                self._abandoned.pop((keyspace, key), None)

    async def outlast(self, keyspace: str, keys: Iterable[bytes], deadline: float) -> int:
        """Return the end of the abandoned attempts on some keys, which a write must follow.

        That moves the nodes' clocks up to the end, so this waits for it if there is time.
        """
        if not self._abandoned:
            return 0
        ends = [self._abandoned[keyspace, x] for x in keys if (keyspace, x) in self._abandoned]
        if ends:
            now = self._loop.time()
            await self._cluster.pause(min(max(x.at for x in ends) - now, (deadline - now) / 2))
        return max(ends, default=End()).until

    def fence(self, keyspace: str, keys: list[bytes]) -> int:
        """Return a timestamp between the writes of some keys so far and this client's next one."""
        now = self._loop.time()
        known = [self._abandoned.get((keyspace, key), End()) for key in keys]
        until = max(self._clock.latest(now), max(known).until)
        until |= (1 << LOGICAL_BITS) - 1  # A delete covers its whole millisecond.
        self.abandon(keyspace, keys, End(until, now + 0.001))
        return until

    # ---- pop claims ----

    def confirm(self, keyspace: str, claims: pb.PopClaims, stream: CommandStream) -> None:
        """Begin to confirm that items have arrived.

        The process may exit as soon as the pop has returned, so the first request is sent at once.
        Pops whose responses have arrived together share it, and the last of them sends it.
        """
        if not self._received:
            self._loop.call_soon(self._send_confirmations)
        batches = self._received.setdefault((stream, keyspace, claims.key), [])
        if not batches or len(batches[-1].positions) + len(claims.positions) > _CONFIRMED_MAX:
            batches.append(pb.PopClaims())
        batches[-1].MergeFrom(claims)
        stream.arrived_pops = max(0, stream.arrived_pops - 1)
        if not stream.arrived_pops:
            self._send_confirmations()

    def _send_confirmations(self) -> None:
        received, self._received = self._received, {}
        for (stream, keyspace, key), batches in received.items():
            stream.arrived_pops = 0
            for claims in batches:
                request, first = pb.CommandsRequest(keyspace=keyspace, confirmed=claims), None
                if not stream.is_over:
                    self.address_request(request)
                    deadline = self._loop.time() + _CONFIRM_S
                    first = stream.attempt(request, deadline)
                self._end_claims(request, key, first)
            if not stream.is_over:
                stream.flush()

    def give_back(self, keyspace: str, claims: pb.PopClaims) -> None:
        """Begin to return items that no caller has received."""
        self._end_claims(pb.CommandsRequest(keyspace=keyspace, returned=claims), claims.key, None)

    async def finish(self) -> None:
        """Wait briefly for the confirmations that are in flight."""
        self._send_confirmations()
        if self._confirmations:
            await asyncio.wait(self._confirmations, timeout=_CLOSE_S)

    def _end_claims(self, request: pb.CommandsRequest, key: bytes, first: Answer | None) -> None:
        task = self._cluster.spawn(self._repeat(request, key, first))
        self._confirmations.add(task)
        task.add_done_callback(self._confirmations.discard)

    async def _repeat(self, request: pb.CommandsRequest, key: bytes, first: Answer | None) -> None:
        deadline, rounds = self._loop.time() + _CONFIRM_S, 0
        with suppress(StreamEnded):
            if first is not None and _is_done(await first):
                return
        while self._loop.time() < deadline and not self._cluster.is_closed:
            for address in self.addresses(request.keyspace, key):
                with suppress(StreamEnded):
                    if await self._try(self.streams.stream_to(address), request, deadline):
                        return
            rounds += 1
            await self._cluster.pause(self._cluster.engine.backoff_s(rounds))
        log.warning(
            "pop_not_confirmed: pop_in_doubt applies to an item of %s in keyspace %s",
            describe(key),
            request.keyspace,
            extra={"keyspace": request.keyspace},
        )

    async def _try(
        self, stream: CommandStream, request: pb.CommandsRequest, deadline: float
    ) -> bool:
        if not stream.is_usable:
            await stream.require_response(deadline)
        self.address_request(request)
        return _is_done(await stream.attempt(request, deadline))


def _suits_any_replica(arguments: Sequence[bytes]) -> bool:
    """Return whether a command needs neither its key's home nor its Paxos proposer or counter."""
    name = arguments[0].upper()
    return not name.startswith(_AT_HOME) if name in READS else is_idempotent(arguments)


def _is_done(response: pb.CommandsResponse | KVError) -> bool:
    """Return whether a node has ended the claims, or no node could, as in a dropped keyspace."""
    if isinstance(response, KVError):
        return False
    return all(each.error.cause in _FINAL for each in response.replies)
