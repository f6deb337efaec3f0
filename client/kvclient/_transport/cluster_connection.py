"""One client's connection to a cluster: discovery, one stream per node, and one timer.

This module performs the I/O for the engine, in one event loop.

Invariants:
- `connect` returns or fails within its timeout, and its error names the addresses that were tried.
- A newer topology is applied, and an older one only if the cluster was rolled back.
- `close` leaves no task, timer or socket behind.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, TypeVar

from kvclient._base.clock import slept_s
from kvclient._base.key_names import describe
from kvclient._routing.engine import Engine
from kvclient._routing.failover import Failover
from kvclient._routing.operation import NodeConnection, Operation
from kvclient._routing.regions import NO_REGION_OPTIONS, RegionOptions, own_region
from kvclient._routing.router import Member, Topology
from kvclient._sessions.session import Session
from kvclient._transport.auth_check import REPLACED, Rejection
from kvclient._transport.call_methods import FEEDS, SCANS
from kvclient._transport.call_streams import CallStreams
from kvclient._transport.command_attempts import CommandAttempts
from kvclient._transport.conflict_merge import merged_conflicts
from kvclient._transport.discovery import POLL_S, Discovery
from kvclient._transport.due_writes import DueWrites
from kvclient._transport.loop_thread import CLOSED
from kvclient._transport.node_stream import NodeStream
from kvclient._transport.region_monitor import RegionMonitor
from kvclient._transport.topology_codec import as_reached, status_of, topology_of
from kvclient._transport.unary import GiveUp, Request, UnaryCaller, first_answer
from kvclient.bounds import BOUNDS, Bounds
from kvclient.errors import ClusterReplaced, Unavailable
from kvclient.results import Conflict, Status
from kvproto import kv_pb2 as pb
from kvproto.policy.fan_out import wait_unless_down
from kvproto.policy.node_versions import refuses_old_peers
from kvproto.transport.status import Code, StreamEnded
from kvproto.transport.tls import TLS

CUT_OFF_SEED_S = 1.0
"""The longest wait, in seconds, for the other members' topologies if the seed is cut off."""
VERSIONS_S = 1.0
"""The longest wait, in seconds, for the versions of a seed's peers."""
HINTS_S = 1.0
"""The timeout, in seconds, for asking a node whether it holds hints."""
HINTS_PAUSE_S = 0.05
"""The minimum interval, in seconds, between checks for pending hints. Failed session reads trigger
these checks, and thousands of reads can fail at once.
"""
LOSSES_S = 60.0
"""The minimum interval, in seconds, between warnings about lost writes, which usually affect many
keys at once.
"""
LEAST_S = 0.001
"""A request is not sent if fewer seconds than this remain until its deadline."""

log = logging.getLogger("kvclient")
T = TypeVar("T")


class ClusterConnection:
    """One client's connection to a cluster. It runs the request engine, the node streams and the
    timer in the current event loop.
    """

    def __init__(
        self,
        seeds: tuple[str, ...],
        *,
        session: Session | None,
        bounds: Bounds = BOUNDS,
        tls: TLS | None = None,
        regions: RegionOptions = NO_REGION_OPTIONS,
    ) -> None:
        self.seeds = seeds
        self.bounds = bounds
        self._loop = asyncio.get_running_loop()
        self._streams: dict[int, NodeStream] = {}
        self.writes = DueWrites()
        self.tls = tls
        self.unary = UnaryCaller(tls)
        self.versions = self.unary.versions
        self.pages = CallStreams(SCANS, tls, self.versions)
        self.feeds = CallStreams(FEEDS, tls, self.versions)
        self._tasks: set[asyncio.Task[Any]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._next_hint_poll_at = self._next_loss_warning_at = 0.0
        self.discovery = Discovery(self)
        self.closed: asyncio.Future[None] = self._loop.create_future()
        """Completes when the client closes, to wake the calls that are waiting."""
        self.region_left: asyncio.Future[None] = self._loop.create_future()
        """Completes when the client closes, or leaves the region in use. It is then replaced."""
        self.closed.add_done_callback(lambda _: self.region_left.set_result(None))
        self.engine: Engine = Engine(
            session=session,
            rng=Random(),
            random_bytes=os.urandom,
            alarm=self._set_alarm,
            suspect=self._on_suspected,
            poll_hints=self._start_hint_poll,
            on_loss=self._on_loss,
            slept_s=partial(slept_s, self._loop),
            bounds=bounds,
        )
        self.commands = CommandAttempts(self)
        self.rejection = Rejection(self.engine)
        self.monitor = RegionMonitor(self.engine, self.unary, bounds, self._move_to)
        self._regions = regions
        self.engine.router.consistency = regions.consistency

    @property
    def topology(self) -> Topology:
        """The topology that is used for routing."""
        topology = self.engine.router.topology
        assert topology is not None, "the cluster connection was used before connect()"
        return topology

    @property
    def epoch(self) -> int:
        """The version number (epoch) of the client's topology; 0 while there is none."""
        return self.engine.router.epoch

    @property
    def cluster_id(self) -> bytes:
        """The id of the cluster that this client is connected to."""
        return self.topology.cluster_id

    # ---- connecting ----

    async def connect(self, timeout_s: float) -> None:
        """Fetch the topology and the time from the first seed that responds.

        Seeds are retried until the timeout, because they may still be starting. A seed that reaches
        no majority may have missed changes, so the other members are then asked for their topology.

        Raises:
            Unavailable: No seed responded, or a node is too old. The message names the nodes.
            InvalidRequest: The session belongs to another cluster, or the region is unknown or
                ambiguous.
        """
        deadline = self._loop.time() + timeout_s
        topology, status, address = await self._first(
            self.seeds, self.unary.seed_info, timeout_s, retries=True, give_up=self._refuse_old
        )
        topology = as_reached(topology, self.seeds)
        known = topology_of(topology)
        is_seed_cut_off = 2 * sum(each.state != "up" for each in status.peers) >= len(known.members)
        of_seeds = await self._seed_regions(known, {address: status.node}, deadline)
        self._regions = self._regions._replace(region=own_region(self._regions, known, of_seeds))
        self.engine.router.move_to(own := self._regions.region)
        await self._check_versions(known, status, deadline)
        is_seed_near = any(x.id == status.node and x.region == own for x in known.members)
        # After the seed has restarted, the cluster may have been rolled back to earlier totals.
        scope = os.getpid(), known.cluster_id, status.node, status.incarnation
        self.engine.increments.share_writers(scope)
        # The seed does not trust its own clock, so get the time from another node.
        if not status.hlc:
            others = [each.address for each in topology.members if each.address != address]
            left_s = deadline - self._loop.time()
            status = await self._first(others, self._fetch_time, left_s, retries=True)
        number = {each.id: each.number for each in topology.members}.get(status.node, 0)
        self.engine.clock.set_max_skew(status.limits.get("max_skew_ms", self.bounds.skew_ms))
        self.engine.clock.observe(status.hlc, status.wall_ms, self._loop.time(), number)
        self._install(known)
        if is_seed_cut_off:
            wait_s = min(CUT_OFF_SEED_S, (deadline - self._loop.time()) / 4)
            await self.refresh(max(LEAST_S, wait_s), skips_down=False)
        if failover := self._regions.failover:
            # This is no error, because applications must still start after a region was removed.
            if unknown := [name for name in failover if name not in known.region_names]:
                log.warning(
                    "failover_region_unknown: the cluster has no region %s",
                    ", ".join(unknown),
                    extra={"regions": unknown},
                )
            policy = Failover((own, *failover), self.bounds, has_reached_own=is_seed_near)
            self.spawn(self.monitor.run(policy))
        for stream in self._streams.values():
            if stream.connection.address == address:
                stream.dial()
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        await stream.is_settled.wait()
        self.discovery.keep_connected()

    async def _check_versions(self, topology: Topology, seed: pb.Status, deadline: float) -> None:
        """Admit the nodes to which the seed is linked, or raise Unavailable if one is too old.

        Any other node is checked before its first request, and is avoided if it is too old.
        """
        linked = {each.node for each in seed.peers if each.state == "up"}
        members = [each for each in topology.members if each.id in linked]
        self.versions.admit(each.address for each in topology.members if each.id == seed.node)
        if refuses_old_peers(seed):
            self.versions.admit(each.address for each in members)
        else:
            # The client may have no route to other regions.
            near = [each.address for each in members if each.region == self._regions.region]
            wait_s = min(VERSIONS_S, (deadline - self._loop.time()) / 4)
            await self.unary.statuses(near, max(LEAST_S, wait_s))
            self._refuse_old()
        self.versions.is_logging = True

    def _refuse_old(self, *_: object) -> None:
        """Raise Unavailable if a node has turned out to be too old."""
        if self.versions.refused:
            raise Unavailable(min(self.versions.refused.values()))

    async def _seed_regions(
        self, topology: Topology, answered: dict[str, str], deadline: float
    ) -> Sequence[str]:
        """Return the regions of the seeds, given the node id at each address that has answered.

        A seed can be an alias of a member's address. If the client's region depends on such a
        seed, the seed is asked for its id.
        """
        ids = {each.address: each.id for each in topology.members} | answered
        if len(topology.regions) > 1 and not self._regions.region:
            timeout_s = min(
                self.bounds.remote_silence_ms / 1000, (deadline - self._loop.time()) / 2
            )
            self.unary.cluster_id = topology.cluster_id
            found = await self.unary.statuses([x for x in self.seeds if x not in ids], timeout_s)
            ids |= {address: status.node for address, status in found.items()}
        region_of = {each.id: each.region for each in topology.members}
        regions = [region_of[ids[seed]] for seed in self.seeds if ids.get(seed) in region_of]
        return regions or topology.region_names

    async def _first(
        self,
        addresses: Iterable[str],
        send: Request[T],
        timeout_s: float,
        *,
        retries: bool = False,
        give_up: GiveUp | None = None,
    ) -> T:
        """Return the first response from any address. With `retries`, retry unreachable ones."""
        bounds = self.bounds
        pauses_s = bounds.reconnect_first_ms / 1000, bounds.reconnect_most_ms / 1000
        return await first_answer(
            addresses,
            send,
            timeout_s,
            closed=self.closed,
            stagger_s=bounds.seed_stagger_ms / 1000,
            pauses_s=pauses_s if retries else None,
            give_up=give_up,
        )

    async def _fetch_time(self, address: str, timeout_s: float) -> pb.Status:
        request = pb.GetStatusRequest()
        status = await self.unary.call(address, "GetStatus", request, pb.Status, timeout_s)
        if not status.hlc:
            raise StreamEnded(
                Code.UNAVAILABLE,
                "the node reported no time, because its clock seems wrong: check NTP on its "
                "machine",
            )
        return status

    def on_topology(self, message: pb.Topology) -> None:
        """Apply a topology that a node sent, if it is valid and not older than the current one.

        A topology with the same epoch can have new addresses, if the nodes were restarted with a
        different cluster.toml.
        """
        if message.epoch >= self.epoch:
            self.adopt(message)
        else:
            self.discovery.on_older_epoch()

    def adopt(self, message: pb.Topology) -> None:
        """Apply a topology of any epoch, if it is valid and belongs to this cluster."""
        if self.is_closed:
            return
        try:
            topology = topology_of(as_reached(message, self.seeds))
        except ValueError as error:
            _warn_of_refusal(message.epoch, str(error))
            return
        if topology.cluster_id != self.topology.cluster_id:
            _warn_of_refusal(message.epoch, "it belongs to another cluster")
            return
        if _is_rollback(self.topology, topology):
            log.warning(
                "cluster_rolled_back: the nodes have returned from epoch %d to epoch %d",
                self.epoch,
                topology.epoch,
                extra={"epoch": topology.epoch, "former_epoch": self.epoch},
            )
            self.engine.router.rollbacks += 1
        if topology != self.topology:
            self._install(topology)
            self.discovery.keep_connected()

    def _install(self, topology: Topology) -> None:
        if (session := self.engine.session) is not None:
            if session.is_bound and session.cluster_id != topology.cluster_id:
                raise ClusterReplaced(REPLACED)  # The client connects again, as after a fork.
            self.bind(session, topology)
        self.unary.cluster_id = self.commands.streams.cluster_id = topology.cluster_id
        old, self._streams = self._streams, {}
        for member in topology.members:
            stream = old.get(member.number)
            known = stream and (stream.connection.node, stream.connection.address)
            if known == (member.id, member.address):
                self._streams[member.number] = old.pop(member.number)
                continue
            self._streams[member.number] = NodeStream(
                self,
                member.id,
                number=member.number,
                address=member.address,
                bounds=self.bounds,
            )
        connections = {number: stream.connection for number, stream in self._streams.items()}
        self.engine.connections = list(connections.values())
        router = self.engine.router
        region, was_multi_region = router.region, router.is_multi_region
        router.install(topology, connections)
        if region not in (names := topology.region_names):
            preferred = (self._regions.region, *self._regions.failover, *names)
            self._move_to(
                next(x for x in preferred if x in names), f"{region} is not in the cluster"
            )
        elif router.is_multi_region and not was_multi_region:
            self.engine.resend_pending(self._loop.time())
        for stream in old.values():
            self.spawn(self._retire(stream))

    def _move_to(self, region: str, reason: str) -> None:
        """Send all requests to another region, including those that are pending."""
        fields = {"region": region, "reason": reason}
        log.warning(
            "region_changed: requests now go to region %s (%s)", region, reason, extra=fields
        )
        self.engine.router.move_to(region)
        self.engine.resend_pending(self._loop.time())
        if not self.closed.done():
            self.region_left.set_result(None)
            self.region_left = self._loop.create_future()

    async def _retire(self, stream: NodeStream) -> None:
        """Close the stream to a node that left or moved, and reroute its outstanding operations."""
        self.engine.on_broken(stream.connection, "left the cluster", self._loop.time())
        await stream.close()

    # ---- operations ----

    def bind(self, session: Session, topology: Topology | None = None) -> None:
        """Bind a session to this cluster, using `topology` or else the current one.

        Raises:
            InvalidRequest: The session belongs to another cluster.
        """
        topology = topology or self.topology
        session.bind(topology.cluster_id, topology.partition_bits)

    def submit(self, operation: Operation) -> None:
        """Start one operation."""
        self.engine.submit(operation, self._loop.time())
        if self.rejection.why:
            self.rejection.fail_pending()

    def submit_all(self, operations: Sequence[Operation]) -> None:
        """Start several operations of a batch together."""
        self.engine.submit_all(operations, self._loop.time())
        if self.rejection.why:
            self.rejection.fail_pending()

    async def rediscover(self, timeout_s: float) -> None:
        """Look up the members' addresses again, because no node has answered at its known one."""
        await self.discovery.search(min(timeout_s, POLL_S))

    # ---- requests about the cluster ----

    async def status(self, timeout_s: float) -> dict[str, Status | None]:
        """Return each node's status, or None for a node that does not respond."""
        request = pb.GetStatusRequest()
        answers = await self.call_members("GetStatus", request, pb.Status, timeout_s)
        return {
            node: None if response is None else status_of(response)
            for node, response in answers.items()
        }

    async def call_members(
        self,
        method: str,
        request: Any,
        answer: type[T],
        timeout_s: float,
        *,
        skips_down: bool = False,
    ) -> dict[str, T | None]:
        """Call a method on all members concurrently. A member that does not respond maps to
        None. With `skips_down`, a member that is down for the others is not waited for.
        """
        return await self._call_all(
            lambda address, left_s: self.unary.try_call(address, method, request, answer, left_s),
            timeout_s,
            skips_down=skips_down,
        )

    async def _call_all(
        self,
        send: Callable[[str, float], Awaitable[T | None]],
        timeout_s: float,
        *,
        skips_down: bool,
    ) -> dict[str, T | None]:
        """Send a request to every member, at its new address if it has moved."""
        deadline = self._loop.time() + timeout_s
        members = self.topology.members
        calls = [asyncio.create_task(self._call_member(each, send, deadline)) for each in members]
        if skips_down:
            by_address = {each.address: call for each, call in zip(members, calls, strict=True)}
            await wait_unless_down(by_address, partial(self.unary.fetch, timeout_s=timeout_s))
        else:
            await asyncio.gather(*calls)
        return {
            member.id: None if call.cancelled() else call.result()
            for member, call in zip(members, calls, strict=True)
        }

    async def _call_member(
        self, member: Member, send: Callable[[str, float], Awaitable[T | None]], deadline: float
    ) -> T | None:
        response, stream = None, self._streams.get(member.number)
        if stream is None or not stream.is_foreign:
            response = await send(member.address, deadline - self._loop.time())
        left_s = deadline - self._loop.time()
        if response is not None or left_s < LEAST_S:
            return response
        await self.discovery.search(left_s)
        address = next(
            (m.address for m in self.topology.members if m.number == member.number), None
        )
        left_s = deadline - self._loop.time()
        if address in (None, member.address) or left_s < LEAST_S:
            return None
        return await send(address, left_s)

    def _start_hint_poll(self) -> None:
        self.spawn(self._poll_hints())

    async def _poll_hints(self) -> None:
        """Find out whether any member holds hints or other data that reads miss, and inform the
        engine.
        """
        has_hints = True
        await asyncio.sleep(self._next_hint_poll_at - self._loop.time())
        self._next_hint_poll_at = self._loop.time() + HINTS_PAUSE_S
        try:
            request = pb.GetStatusRequest()
            response = await self.call_members("GetStatus", request, pb.Status, HINTS_S)
            # Ignore a node of another cluster that has taken over a member's address.
            own = [
                each for each in response.values() if each and each.cluster_id == self.cluster_id
            ]
            keeps = any(each.pending_hints or each.holds_unread for each in own)
            has_hints = keeps or len(own) < len(response)
        finally:
            self.engine.on_hints(self._loop.time(), has_hints=has_hints)

    def _on_loss(self, operation: Operation) -> None:
        if self._loop.time() >= self._next_loss_warning_at:
            self._next_loss_warning_at = self._loop.time() + LOSSES_S
            log.warning(
                "seen_writes_are_gone: keyspace %s has lost a version of %s that a session saw",
                operation.keyspace,
                describe(operation.key),
                extra={"keyspace": operation.keyspace},
            )

    async def ping(self, timeout_s: float) -> bool:
        """Return True once any member or seed has sent its topology, or raise KVError."""

        async def fetch(address: str, left_s: float) -> bytes:
            return await self.unary.fetch(address, "GetTopology", timeout_s=left_s)

        await self._first(self.discovery.addresses, fetch, timeout_s)
        return True

    async def refresh(self, timeout_s: float, *, skips_down: bool = True) -> bool:
        """Fetch the topology from all members, and apply the newest. Return whether any sent it."""
        request = pb.GetTopologyRequest()
        answers = await self.call_members(
            "GetTopology", request, pb.Topology, timeout_s, skips_down=skips_down
        )
        known = [answer for answer in answers.values() if answer is not None]
        if known:
            self.on_topology(max(known, key=lambda each: each.epoch))
        return bool(known)

    async def conflicts(self, keyspace: str, state: str, timeout_s: float) -> list[Conflict]:
        """Return the conflicts of all nodes that respond, with unresolved conflicts first.

        Raises:
            Unavailable: No node responded.
        """
        most = self.bounds.conflicts
        fetch = partial(self.unary.conflicts_at, keyspace=keyspace, state=state, most=most)
        answers = (await self._call_all(fetch, timeout_s, skips_down=True)).values()
        if all(answer is None for answer in answers):
            raise Unavailable(f"none of {len(answers)} nodes answered in {timeout_s:g} s")
        keyspaces = self.topology.keyspaces.values()
        by_time = {each.name for each in keyspaces if each.resolve != "majority"}
        return merged_conflicts((answer or [] for answer in answers), by_time=by_time)

    # ---- timers, tasks and shutdown ----

    @property
    def is_closed(self) -> bool:
        """Whether the connection has been stopped."""
        return self.closed.done()

    def require_open(self) -> None:
        """Raise RuntimeError if the client is closed."""
        if self.is_closed:
            raise RuntimeError(CLOSED)

    async def pause(self, seconds: float) -> None:
        """Sleep between two attempts of a call, but no longer than the client stays open."""
        await asyncio.wait((self.closed,), timeout=seconds)

    def stop(self) -> None:
        """Fail the pending operations, and cancel all streams and tasks. Idempotent."""
        if self.is_closed:
            return
        self.closed.set_result(None)
        self.engine.close()
        if self._timer is not None:
            self._timer.cancel()
        for stream in self._streams.values():
            stream.stop()
        self.pages.stop()
        self.feeds.stop()
        self.commands.streams.stop()
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """Stop, and wait until all streams and tasks have ended. Idempotent."""
        try:
            await self.commands.finish()
        finally:
            self.stop()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        closing = [stream.close() for stream in self._streams.values()]
        closing += self.pages.close(), self.feeds.close(), self.commands.streams.close()
        await asyncio.gather(*closing, return_exceptions=True)

    def _set_alarm(self, when: float) -> None:
        if self.is_closed:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(when, self._on_alarm)

    def _on_alarm(self) -> None:
        self._timer = None
        self.engine.on_alarm(self._loop.time())

    def _on_suspected(self, connection: NodeConnection) -> None:
        stream = self._streams.get(connection.number)
        if stream is not None and stream.connection is connection:
            stream.suspect()
            self.discovery.keep_connected()

    def dial(self, connection: NodeConnection) -> None:
        """Start connecting to a node, unless that has begun already."""
        self._streams[connection.number].dial()

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in a task that is cancelled when the client closes."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def _warn_of_refusal(epoch: int, reason: str) -> None:
    fields = {"epoch": epoch, "reason": reason}
    log.warning("topology_refused: epoch %(epoch)d is ignored: %(reason)s", fields, extra=fields)


def _is_rollback(old: Topology, new: Topology) -> bool:
    """Return whether a topology cannot be a successor of another."""
    return new.epoch < old.epoch or any(
        generation < old.generations.get(name, 0) for name, generation in new.generations.items()
    )
