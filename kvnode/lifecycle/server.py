"""Assembles a node from its store, core, main loop (pump), peer links and services, and runs it.

See docs/internals/architecture.md.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path

import grpc

from kvnode.browser.key_counts import KeyCounts
from kvnode.browser.service import KeyBrowser
from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import (
    Failure,
    NodeNumber,
    PeerMessage,
    Result,
    SessionId,
)
from kvnode.core.messages.feed import ChangesResult
from kvnode.core.messages.scans import ListResult
from kvnode.lifecycle.cluster_key import ClusterKey
from kvnode.lifecycle.damaged_files import remove_when_unneeded
from kvnode.lifecycle.faults import Faults
from kvnode.lifecycle.grpc_server import SERVICES, make_server
from kvnode.lifecycle.opening import (
    OPENS,
    OpenedStore,
    open_node,
)
from kvnode.lifecycle.read_times import load_read_times, save_read_times
from kvnode.lifecycle.routes import follow_routes
from kvnode.lifecycle.scrub_checkpoint import ScrubCheckpoint
from kvnode.lifecycle.termination import end_if_removed, wait_for_disk, watch_for_the_end
from kvnode.lifecycle.warm_start import WarmStart
from kvnode.redis.cluster.keyspaces import KeyspaceChanges
from kvnode.redis.cluster.neighbours import LinkedNeighbours
from kvnode.redis.server.metrics import RedisMetrics
from kvnode.redis.server.service import RedisService
from kvnode.redis.typed.emptied_keys import is_emptied
from kvnode.runtime.access.gate import watch
from kvnode.runtime.admin.convergence import Metric
from kvnode.runtime.admin.diagnosis import Diagnosis
from kvnode.runtime.admin.failed_jobs import JobMetrics
from kvnode.runtime.admin.health import Health
from kvnode.runtime.admin.http import HttpServer
from kvnode.runtime.admin.keyspace_usage import KeyspaceMetrics
from kvnode.runtime.admin.metrics import Timings, node_metrics
from kvnode.runtime.admin.quorum_reach import QuorumReach
from kvnode.runtime.admin.regions import RegionReport
from kvnode.runtime.admin.scrubbing import scrub_metrics
from kvnode.runtime.admin.service import ClusterService
from kvnode.runtime.admin.web_ui.service import PageService
from kvnode.runtime.clients.forwarding import Forwarder
from kvnode.runtime.clients.orphaned_parts import OrphanCollector
from kvnode.runtime.clients.rights.permits import AuthorizingValidator
from kvnode.runtime.clients.service import SERVICE as CLIENTS
from kvnode.runtime.clients.service import ClientService
from kvnode.runtime.clients.validation import Validator
from kvnode.runtime.clock import wall_ms, watch_for_jumps
from kvnode.runtime.disk.readers import BRIEF_WAIT_S
from kvnode.runtime.grpc_wire import QUIET_MS
from kvnode.runtime.listener import Listener
from kvnode.runtime.load import waited_seconds
from kvnode.runtime.memory_budget import PartialMessages
from kvnode.runtime.peers.codec import PeerCodec
from kvnode.runtime.peers.inbound import InboundLinks
from kvnode.runtime.peers.links import Links
from kvnode.runtime.peers.local_member import LocalMember
from kvnode.runtime.peers.service import SERVICE as PEERS
from kvnode.runtime.peers.service import PeerService
from kvnode.runtime.peers.transport import StreamTransport
from kvnode.runtime.pump import BLOCKED, Pump, now_us
from kvnode.runtime.settings.config import ClusterConfig, own_place
from kvnode.runtime.settings.ignored import ignored_settings
from kvnode.runtime.settings.toml import ServeError
from kvnode.runtime.span_export import exporter_for
from kvnode.runtime.ticker import Ticker
from kvnode.runtime.turns.coalescing import GapController
from kvnode.runtime.watchdog import Watchdog
from kvnode.storage.committer import Committer, Flushes
from kvnode.storage.data_directory import DataDirectory
from kvnode.storage.memory_store import MemoryStore
from kvnode.storage.port import Position

log = logging.getLogger(__name__)

_LINK_WAIT_S = 1.5
"""A starting node reports that it serves once it is linked with all peers, or when no further peer
has come up for this many seconds.
"""
_ADDRESS_WAIT_S = 10.0
"""After this time a node serves at an address that it could not register, as without a majority."""
_DRAIN_POLL_S = 0.01
_JOIN_POLL_S = 0.5
_FOLDER_POLL_S = 0.6
_GRACE_S = 1.0
"""How long a stopping node waits for slow connections to close."""
_FLUSH_S = 0.1
"""How long a stopping node lets streams flush and the last unary calls finish."""


class Server:
    """Runs one node, from opening its store to its final sync."""

    def __init__(
        self,
        opened: OpenedStore,
        folder: DataDirectory,
        *,
        config: ClusterConfig,
        cluster_key: ClusterKey,
        listen: str,
        overrides: Mapping[str, str],
        site: HttpServer,
        disk: Flushes,
    ) -> None:
        self.node = node = opened.node
        self._gate = site.gate
        self._tls = None if site.gate is None else site.gate.certificates.as_client
        self._identity, self._known_peers = opened.identity, opened.peers
        self._is_listening = False
        self._engine = opened.engine
        self._disk = disk
        self._folder = folder
        self._config = config
        self._limits = limits = config.limits
        self._partial_messages = PartialMessages(limits.clients_bytes)
        self._listen = listen
        self._overrides = dict(overrides)
        self._is_listening = False
        self._watchdog = Watchdog(
            self._on_away,
            away_s=limits.silence_ms / 1_000,
            on_stalled=self._on_stalled,
            on_silent=self.node.latches.on_stalled,
        )
        self._quorum_reach = QuorumReach(node)
        self._site = site
        self.readiness = site.readiness
        self._validator = (Validator if site.gate is None else AuthorizingValidator)(
            partial(getattr, node.replica, "topology"),  # unlike a lambda, this runs no Python code
            limits,
            cluster_key=cluster_key.key,
            now_us=now_us,
            number=node.replica.number,
        )

    @classmethod
    def open(
        cls,
        *,
        node_id: str,
        config: ClusterConfig,
        cluster_key: ClusterKey,
        folder: DataDirectory,
        listen: str,
        overrides: Mapping[str, str],
        incarnation: int,
        sync_journal: Path | None,
        is_restored: bool = False,
        site: HttpServer,
        faults: Faults | None = None,
    ) -> Server:
        """Open the store and start the node. `site` reports the progress meanwhile.

        With `faults`, a test can slow down the disk.

        Raises:
            StorageError: The store cannot be opened.
        """
        site.readiness.begin(OPENS)
        opened = open_node(
            node_id=node_id,
            config=config,
            cluster_key=cluster_key,
            folder=folder,
            incarnation=incarnation,
            sync_journal=sync_journal,
            is_restored=is_restored,
            report=site.readiness.begin,
        )
        return cls(
            opened,
            folder,
            config=config,
            cluster_key=cluster_key,
            listen=listen,
            overrides=overrides,
            site=site,
            disk=opened.engine if faults is None else faults.disk(opened.engine),
        )

    async def run(self, stop: asyncio.Event) -> None:
        """Serve until `stop` is set, then drain requests, sync and close the store."""
        self._start_pump()
        async with asyncio.TaskGroup() as tasks:
            watch = tasks.create_task(watch_for_the_end(self._pump))
            self._watchdog.start()
            self._ticker = Ticker(self._watchdog.beat)
            self._assemble(tasks)
            routing = tasks.create_task(follow_routes(self._links, self._overrides))
            await asyncio.sleep(0)  # The task reads the routes before any peer is dialled.
            try:
                await self._serve(stop)
            finally:
                self._ticker.stop()
                if self._exporter is not None:  # the process ends without running exit handlers
                    self._pump.tracing.close()
                    self._exporter.close()
            routing.cancel()
            watch.cancel()

    # ---- building the parts --------------------------------------------------------------

    def _start_pump(self) -> None:
        """Create the main loop (pump), and the threads that sync and preload the store."""
        loop = asyncio.get_running_loop()

        def on_failure(exc: BaseException) -> None:
            loop.call_soon_threadsafe(pump.fail, exc)

        def notify(position: Position) -> None:
            loop.call_soon_threadsafe(pump.on_synced, position)

        memory = self._engine if isinstance(self._engine, MemoryStore) else None

        def request_save(position: Position) -> None:
            if memory is not None and memory.is_saved:  # the storage thread has nothing to do
                loop.call_soon(pump.on_synced, position)
            else:
                self._committer.request(position)

        self._committer = Committer(
            self._disk, notify, on_failure, periodic_s=self._limits.periodic_sync_ms / 1_000
        )
        self._warm_start = WarmStart(self._folder.path, self._engine, on_crash=on_failure)
        load_read_times(self._folder.path, self.node.evictor.recency, wall_ms())
        scrub = self.node.background.scrub
        self._checkpoint = None if memory is not None else ScrubCheckpoint(self._folder.path, scrub)
        self._exporter = exporter_for(self._identity.id)
        self._pump = pump = Pump(
            self.node,
            self._engine,
            self,
            request_sync=self._committer.request if memory is None else request_save,
            request_later=self._committer.request_later,
            on_alarm=self._on_alarm,
            on_proven=self._on_proven,
            on_scrubbed=self._on_scrubbed,
            on_touched=self._on_touched,
            on_evicted=self._on_evicted,
            on_wanted=self._warm_start.note if memory is None else lambda _: None,
            on_decided=self._on_decided,
            on_restored=self._on_restored,
            on_blocked=self._turn_away,
            gap_us=GapController(waited_seconds, self._limits).gap_us,
            begin_span=None if self._exporter is None else self._exporter.begin_span,
            read_wait_s=BRIEF_WAIT_S,
        )
        watch_for_jumps(pump.correct_clock)

    def _assemble(self, tasks: asyncio.TaskGroup) -> None:
        """Create the links and services, each from the parts before it.

        A part that must call a later one gets a function that looks the later one up.
        """
        codec = PeerCodec(self._validator, now_us)
        self._regions = RegionReport(
            self.node, codec.sent_bytes, now_us, reserve_bytes=self._engine.reserve_bytes
        )
        self.local = LocalMember(
            self.node,
            self._identity,
            self._known_peers,
            self._engine,
            self._pump,
            sync=self._committer.wait,
            on_topology=self._follow,
        )
        self._links = self._new_links(codec, tasks)
        self._clients = self._new_client_service()
        self._redis = self._new_redis_service()
        self._orphans = OrphanCollector.of(self.node, self._clients.executor)
        self._inbound = self._new_inbound_links(codec)
        self._peers = PeerService(self._inbound, self._pump, tls=self._tls)

    def _new_links(self, codec: PeerCodec, tasks: asyncio.TaskGroup) -> Links:
        return Links(
            self.local,
            codec,
            self._pump,
            self._limits,
            transport=StreamTransport(tasks, self._tls),
            reply=lambda node, replies: self._inbound.reply(node, replies),  # noqa: PLW0108
            overrides=self._overrides,
            on_poll=self._ticker.tick_if_due,
        )

    def _new_client_service(self) -> ClientService:
        return ClientService(
            self.node,
            self._validator,
            self._pump,
            self._limits,
            why_isolated=lambda: self.local.installer.why_isolated,
            request_topology=self._links.beat,
            check_pause=self._watchdog.check,
            serve_commands=lambda stream: self._redis.grpc.serve(stream),  # noqa: PLW0108
            is_emptied=lambda keyspace, key: is_emptied(self._redis.host, keyspace, key),
            forwarder=Forwarder(
                CLIENTS,
                why_sick=lambda: BLOCKED if self._pump.is_blocked else self.node.why_clock_is_off,
                targets=self._links.forwarding_targets,
                tls=self._tls,
            ),
        )

    def _new_redis_service(self) -> RedisService:
        return RedisService(
            self.node,
            self._clients.executor,
            self._limits,
            why_closed=lambda: self._clients.why_closed,
            gate=self._gate,
            feeds=self._clients.feeds,
            keyspaces=KeyspaceChanges(
                self.node,
                why_isolated=lambda: self.local.installer.why_isolated,
                request_topology=self._links.beat,
                wake=self._pump.wake,
            ),
            publication_queues=self._links.publication_queues,
            neighbours=LinkedNeighbours(self._links.calls_to),
            partial_messages=self._partial_messages,
            check_pause=self._watchdog.check,
            web_port=self._site.port,
            latencies=self._clients.latencies,
            begin_trace=None if self._exporter is None else self._exporter.begin_trace,
            on_alarm=self._on_alarm,
            fail=self._pump.fail,
        )

    def _new_inbound_links(self, codec: PeerCodec) -> InboundLinks:
        return InboundLinks(
            self.local,
            codec,
            self._pump,
            self._limits,
            overrides=self._overrides,
            check_pause=self._watchdog.check,
            on_publications=self._redis.host.relay.receive,
            on_call=self._redis.on_call,
            on_notice=self._redis.on_notice,
            on_heartbeat=self._links.on_heartbeat,
            on_dialled=self._links.on_dialled_by,
        )

    # ---- delivering the main loop's output to peers and clients --------------------------

    def to_peer(self, node: NodeNumber, messages: list[PeerMessage]) -> None:
        """Send messages to a peer."""
        self._links.send(node, messages)

    def to_peer_now(self, node: NodeNumber, requests: list[PeerMessage], by_us: int) -> bool:
        """Send requests to a peer at once, or return False if it is too late."""
        return self._links.send_now(node, requests, by_us)

    def to_client(self, session: SessionId, results: list[Result]) -> None:
        """Send results to a client."""
        self._clients.answer(session, results)

    def to_consumer(self, session: SessionId, page: ChangesResult | Failure) -> None:
        """Send a page of the change feed to a client."""
        self._clients.feeds.answer(page)

    def to_lister(self, session: SessionId, page: ListResult | Failure) -> None:
        """Send a scan page to a client."""
        self._clients.answer_scan(session, page)

    # ---- start and stop ------------------------------------------------------------------

    async def _serve(self, stop: asyncio.Event) -> None:
        diagnosis = Diagnosis(self.node, self._engine, self._pump, self._links)
        cluster = self._cluster = ClusterService(
            self.node,
            self.local,
            self._engine,
            self._validator,
            self.readiness,
            self._pump,
            gate=self._gate,
            region_status=self._regions.status,
            ailments=diagnosis.ailments,
            own_place=own_place(self._config, self.local.id),
        )
        counts = KeyCounts(self._redis.host).latest
        page = PageService(self.node, self._clients, self._links, cluster, counts, gate=self._gate)
        services = (self._clients, self._peers, cluster, page)
        health = Health(self.readiness, SERVICES)
        server = make_server(self._limits, self._gate, services, health)
        if self._gate is not None:
            self._gate.follow(self.node, self._catch_up)
        await self._start_listening(server)
        self._is_listening = True
        self._follow()
        self._pump.wake()  # Without peers or clients, no event would start the background jobs.
        log.info(
            "serving node=%s address=%s incarnation=%016x start=%d",
            self.local.id, self._listen, self._identity.incarnation, self._identity.start_number,
        )  # fmt: skip
        self._register_with_site(diagnosis, page)
        async with asyncio.TaskGroup() as tasks:
            leaving = end_if_removed(self.local, self._links, stop)
            work = (self._orphans.run(), leaving, page.run(self._ticker), self._watch_folder())
            watches = (self._poll(health), diagnosis.run(self._ticker), watch(self._gate))
            chores = [tasks.create_task(each) for each in (*work, *watches)]
            await self._finish_starting(stop)
            # The peers have by now revealed whether the store is an outdated copy.
            parts = self._folder.store_path, self.node, self._engine, self._ticker
            chores.append(tasks.create_task(remove_when_unneeded(*parts)))
            chores.append(tasks.create_task(self._log_once_serving()))
            await stop.wait()
            deadline = time.monotonic() + self._limits.drain_ms / 1_000
            await self._drain(health, deadline)
            for chore in chores:
                chore.cancel()
        await self._hang_up(server, health, deadline)
        self._close_store(deadline)
        log.info("stopped clean=yes")

    async def _poll(self, health: Health) -> None:
        """Run the frequent checks on every tick, until cancelled."""
        while True:
            self._poll_rejoin()
            self.readiness.why_cut_off = self._quorum_reach.poll()
            await health.poll()
            await self._ticker.sleep(0)
            self._redis.poll()
            self._clients.forwarder.poll()

    def _poll_rejoin(self) -> None:
        # A peer that has yet to connect may know that this node's store is outdated.
        if self.readiness.state != "starting":
            self.readiness.why_rejoining = self.node.rejoin.poll()

    async def _watch_folder(self) -> None:
        """Raise when the data directory disappears.

        A node without its directory would look healthy, and could not be stopped by its pid file.
        """
        while True:
            await self._ticker.sleep(_FOLDER_POLL_S)
            self._folder.check_there()

    def _follow(self) -> None:
        """Connect to the members of the current topology, and send it to peers and clients."""
        if not self._is_listening:
            return  # `_serve` calls this as soon as the port is open.
        self._links.follow(self.node.topology)
        self._inbound.broadcast_topology()
        self._clients.announce_topology()
        self._redis.expiries.refresh()

    async def _catch_up(self, epoch: int) -> None:
        """Ask the peers for a newer topology, and wait briefly for `epoch` to arrive."""
        self._links.beat()
        await self.local.installer.wait_for(epoch)

    async def _start_listening(self, server: grpc.aio.Server) -> None:
        """Start accepting clients and peers.

        Raises:
            ServeError: The port cannot be opened. The store has then been closed cleanly.
        """
        services = {CLIENTS: self._clients.streams, PEERS: self._peers.streams}
        self._listener = Listener(
            {f"/{name}/{each}": one for name, its in services.items() for each, one in its.items()},
            accept_redis=self._redis.accept,
            behind=server.add_insecure_port("127.0.0.1:0"),
            quiet_s=QUIET_MS / 1_000,
            on_crash=self._pump.fail,
            gate=self._gate,
            unauthenticated=self._site.unauthenticated,
            partial_messages=self._partial_messages,
            web_port=self._site.port,
            check_pause=self._watchdog.check,
        )
        self._is_listening = True
        try:
            await server.start()
            await self._listener.open(self._listen)
        except OSError as exc:
            await server.stop(None)
            self._close_store(time.monotonic())
            raise ServeError(f"cannot listen on {self._listen}: {exc.strerror}") from exc

    async def _hang_up(self, server: grpc.aio.Server, health: Health, deadline: float) -> None:
        """End the streams, which would otherwise stay open, and deliver the last responses."""
        self._listener.announce_close()
        await asyncio.sleep(_FLUSH_S)
        health.end_watches()
        self._clients.end_streams()
        self._inbound.end_streams()
        self._redis.close()
        self._links.stop()
        await self._clients.forwarder.close()
        await self._listener.deliver(deadline - time.monotonic())
        await self._listener.close(grace_s=_GRACE_S)
        await server.stop(None)

    def _close_store(self, deadline: float) -> None:
        """Sync and close the store, and record the clean stop.

        Raises:
            DiskHangs: A sync or a read is still pending shortly after `deadline`.
        """

        def end_disk_threads() -> None:
            self._pump.cold_reads.readers.close()
            self._warm_start.close()
            if self._checkpoint is not None:
                self._checkpoint.close()
            self._committer.close()
            save_read_times(self._folder.path, self.node.evictor.recency)

        self._pump.stop()
        why = self._pump.why_stalled or "the disk does not respond"
        wait_for_disk(end_disk_threads, deadline, why)
        self._engine.close()
        self._folder.mark_clean_stop()

    def _register_with_site(self, diagnosis: Diagnosis, page: PageService) -> None:
        """Register the node's readiness checks, metrics and pages with the HTTP server.

        That server exists before all other parts, because it answers probes while the store opens.
        """
        self.readiness.is_live = lambda: self._watchdog.is_alive
        self.readiness.add_check(lambda: self._pump.why_stalled if self._pump.is_blocked else "")
        self.readiness.add_check(lambda: self._clients.why_closed)
        self.readiness.add_check(lambda: self.node.why_clock_is_off)
        self.readiness.add_check(lambda: self._pump.why_late)
        self._site.metrics = self._metrics
        self._site.registry.register(Timings(self._clients.latencies))
        self._site.registry.register(RedisMetrics(self._redis.host))
        self._site.registry.register(JobMetrics(self.node.jobs.failures))
        self._site.registry.register(KeyspaceMetrics(self.node))
        self._site.registry.register(self._regions)
        self._site.registry.register(diagnosis)
        self._site.cluster_json = page.cluster_json
        browser = KeyBrowser(self._redis.host, self._redis.grpc.driver, self._cluster.conflicts)
        self._site.keys_json = browser.keys_json

    async def _finish_starting(self, stop: asyncio.Event) -> None:
        self.readiness.begin("the node is connecting to its peers")
        up, deadline = 0, time.monotonic() + _LINK_WAIT_S
        while not stop.is_set() and time.monotonic() < deadline:
            peers = self._links.peers.values()
            if (now_up := sum(peer.is_up for peer in peers)) > up:
                up, deadline = now_up, time.monotonic() + _LINK_WAIT_S
            is_linked = now_up == len(peers) and not self.node.rejoin.missing_links()
            if is_linked or self.local.installer.is_outside:
                break
            await asyncio.sleep(_DRAIN_POLL_S * (1 + (len(peers) - now_up) // 4))
        if self._gate is not None:
            self._gate.open()
        await self._await_new_address(stop)
        if self._limits.memory_store_bytes:
            await self._refill(stop)
        self.readiness.why_rejoining = self.node.rejoin.poll()
        self.readiness.why_cut_off = self._quorum_reach.poll()
        self.readiness.open()
        if why := self.local.installer.why_isolated:
            log.warning("not_ready why=%s", why)

    async def _await_new_address(self, stop: asyncio.Event) -> None:
        """Wait a while for the cluster to list this node's new address, which clients need."""
        deadline = time.monotonic() + _ADDRESS_WAIT_S
        while self._identity.addresses.is_unregistered(self.node.topology):
            if stop.is_set() or time.monotonic() >= deadline:
                return
            self.readiness.begin("the node is registering its new address")
            await asyncio.sleep(_DRAIN_POLL_S)

    async def _log_once_serving(self) -> None:
        """Wait until this node is a member, then log that it is ready, and which settings of
        cluster.toml differ from the cluster's.

        The peers' handshakes have by now brought any change that the node missed while it was down.
        """
        while self.local.installer.why_isolated:  # noqa: ASYNC110
            await asyncio.sleep(_JOIN_POLL_S)
        log.info("ready peers_up=%d", sum(peer.is_up for peer in self._links.peers.values()))
        for setting in ignored_settings(self._config, self.node.topology):
            log.warning("setting_ignored note=cluster.toml: %s", setting.warning())

    async def _refill(self, stop: asyncio.Event) -> None:
        """Wait until a node in memory has its data back."""
        while not stop.is_set():
            is_expelled = self.node.number in self.node.topology.expelled
            doing = self.node.rejoin.missing_data()
            if not doing or (self.local.installer.why_isolated and not is_expelled):
                return
            self.readiness.begin(doing)
            self.readiness.progress = self.node.rejoin.refilled()
            await asyncio.sleep(_DRAIN_POLL_S)

    async def _drain(self, health: Health, deadline: float) -> None:
        """Send clients away, reject new requests, and wait until `deadline` for those in flight."""
        self.readiness.stop()
        log.info("stopping in_flight=%d", self.node.coordinator.in_flight)
        await health.poll()
        self._clients.feeds.end_waits()
        drain_s = self._limits.drain_ms / 1_000
        await self._redis.see_off(drain_s / 5)
        # A Redis command makes several requests in turn, and a gRPC call may still be arriving, so
        # both need a node that still takes requests.
        redis_s = deadline - time.monotonic() - drain_s / 5  # A script cannot be run again.
        await asyncio.gather(self._redis.drain(redis_s), self._listener.send_away(drain_s / 2))
        self._clients.drain()
        self._inbound.drain()
        while time.monotonic() < deadline:
            coordinator = self.node.coordinator
            are_clients_idle = self._clients.is_idle and self._redis.is_idle
            if not coordinator.in_flight and self._pump.is_idle and are_clients_idle:
                break
            await asyncio.sleep(_DRAIN_POLL_S)

    def _on_stalled(self) -> None:
        """Keep the requests that were given up during a stall of the process from running."""
        self._redis.on_stalled()
        if self._is_listening:
            self._listener.on_resumed()

    def _on_away(self, seconds: float) -> None:
        """Have clients and peers repeat the requests that have waited through a pause."""
        log.warning("was_away ms=%d note=this process was stalled or suspended", 1_000 * seconds)
        self._clients.gate.on_resumed()
        self._clients.end_streams()
        self._redis.on_resumed()
        self._inbound.on_resumed(seconds)

    def _turn_away(self) -> None:
        """Fail all pending requests, so that clients and peers try other nodes."""
        self._redis.end_connections()
        self._clients.turn_away()
        self._inbound.end_streams()

    def _metrics(self) -> Iterable[Metric]:
        yield from node_metrics(self.node, self._pump, self._links, self._clients, self._engine)
        yield (
            "counter",
            "leftovers_removed",
            ("Parts of large values that were removed because no value refers to them."),
            self._orphans.removed + self.node.background.part_remover.removed,
        )
        yield (
            "counter",
            "members_swept",
            "Members of deleted or expired hashes, sets and other typed keys that were removed.",
            self._redis.sweeper.removed,
        )
        yield (
            "gauge",
            "typed_keys_waiting",
            "Typed keys that wait for the removal of deleted members, or for a consistency check.",
            len(self.node.background.record_cleanup.typed),
        )
        yield from scrub_metrics(self.node.background.scrub)
        yield from self._cluster.metrics()
        yield from self._listener.metrics()
        if self._gate is not None:
            yield from self._gate.metrics()

    def _on_alarm(self, text: str) -> None:
        log.error("alarm %s", text)

    def _on_decided(self, topology: bytes) -> None:
        self.local.installer.on_decided(topology)

    def _on_scrubbed(self, records: Iterable[tuple[StorageKey, bytes]]) -> None:
        for key, record in records:
            self._orphans.note(key, record)

    def _on_evicted(self, keys: Iterable[StorageKey]) -> None:
        self._redis.on_evicted(keys)

    def _on_touched(self, key: StorageKey, value: bytes) -> None:
        self._orphans.note_touch(key, value)

    def _on_restored(self, number: int, has_room: bool) -> None:
        self._cluster.conflicts.on_restored(number, has_room)

    def _on_proven(self) -> None:
        if self.node.replica.is_proven:
            log.info("partitions_proven")
            self._poll_rejoin()
