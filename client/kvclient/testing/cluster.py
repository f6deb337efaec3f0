"""`Cluster`: a real cluster on this machine, with methods that inject faults.

Invariants:
- Entering the `with` block returns when every node is ready and connected to every other node.
- Leaving it frees all processes, ports and files, even after an error or if this process is killed.
  A directory that the caller supplied or chose to keep is not removed.
- A method returns when its action has been performed. Unless it says otherwise, it does not wait
  for the consequences, such as other nodes noticing a failure.
- Nodes are never restarted automatically, and only processes that this object started are touched.

The network faults of `Cluster` affect the links between nodes, and those of a `Route` affect
clients. See docs/use/chaos.md.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import tomllib
import warnings
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from signal import SIGKILL, SIGTERM
from time import monotonic
from types import TracebackType
from typing import Any, Self
from urllib.parse import quote

from kvclient._api.async_client import AsyncClient
from kvclient._api.client import Client
from kvclient._calls.validation import Key, key_bytes
from kvclient._routing.regions import ANY_REGION
from kvclient._transport.topology_codec import topology_of
from kvclient.errors import KVError
from kvclient.testing import changing, node_calls, resetting
from kvclient.testing.awaitables import awaitable
from kvclient.testing.call_faults.rounds import AsyncRounds, Fault, each_round
from kvclient.testing.certificates import make_certificates
from kvclient.testing.coordinator import Coordinator
from kvclient.testing.environment import use
from kvclient.testing.files import (
    CERTS,
    NEWCOMERS,
    SETTINGS,
    STALLED_MS,
    KitError,
    NodeFiles,
    in_memory,
    make_folder,
    with_regions,
)
from kvclient.testing.links import Links
from kvclient.testing.node_faults import NodeFaults
from kvclient.testing.ports import Ports
from kvclient.testing.process import END_S, NodeProcess, command_found, figure, responsive, until
from kvclient.testing.routes import Route, Routes
from kvclient.testing.shapes import (
    ALL_REGIONS,
    Flow,
    Groups,
    flows_across,
    flows_between,
    flows_cut,
    groups_of,
    region_delays,
)
from kvproto.formats.token import partition_of, token
from kvproto.transport.tls import usual

NODES_MAX = 50
READY_S = 60.0
"""The default timeout, in seconds, for a node to start. Replaying a large write-ahead log takes a
while.
"""
_STATUS_S = 2.0
_HEARTBEAT_MS = 200
_NOT_OPEN = "this cluster is not open: use it in a `with` block, or call `open()` first"
_CATCH_UP_S = 10.0
_ENDINGS = (SIGKILL, SIGTERM)


class Cluster:
    """A cluster of `kvnode` processes on loopback ports, for one test or run.

    Use it in `with` or `async with`. Methods identify nodes by id ("n1", ...), and raise KitError
    for an unknown id or if the cluster has not been opened. Times are in seconds unless a name ends
    in `_ms`. Leaving the block issues a RuntimeWarning, with the end of the node's log, for each
    unexpected exit of a node that no KitError has reported.

    Args:
        nodes: The number of nodes, 1 to 50.
        directory: Where to store the configuration, data and logs. It is kept afterwards. The
            default is a temporary directory, which is removed.
        settings: Additional text for cluster.toml, such as `[keyspace.strict]` and `[limits]`.
        links: Whether traffic between nodes passes through a relay, which network partitions and
            delays require. The relay costs about 0.1 ms of CPU time per operation.
        command: The command line that runs kvnode. The default is the `kvnode` next to this Python.
        environment: Additional environment variables for the nodes.
        newcomers: The number of spare nodes that `change` can add. Their ids follow the members'
            ids.
        is_secured: Whether the cluster requires TLS. Clients find the certificates automatically.
        memory: Whether the nodes keep their data only in memory: up to 1 GiB each, unless
            `settings` has `memory_store_bytes`. A restarted node is ready once it has refilled from
            the other replicas, so start all stopped nodes in one call.
        regions: The number of nodes in each region, such as `{"eu": 3, "us": 3}`, in place of
            `nodes`. The default keyspace is then `local` with `resolve = "newest"`, unless
            `settings` declares it.
        delay_ms: The delay between regions, each way.

    Raises:
        ValueError: A number of nodes is out of range, or `delay_ms` lacks regions or links.
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        directory: Path | None = None,
        settings: str = "",
        links: bool = True,
        command: Sequence[str] | None = None,
        environment: Mapping[str, str] | None = None,
        newcomers: int = 0,
        is_secured: bool = False,
        memory: bool = False,
        regions: Mapping[str, int] | None = None,
        delay_ms: float = 0,
    ) -> None:
        if regions:
            if min(regions.values()) < 1:
                raise ValueError(f"every region needs at least one node, got {dict(regions)}")
            nodes, settings = sum(regions.values()), with_regions(settings, regions)
        if delay_ms and not (regions and links):
            raise ValueError("delay_ms needs regions, and cannot be combined with links=False")
        if not 1 <= nodes <= NODES_MAX:
            raise ValueError(f"a test cluster must have 1 to {NODES_MAX} nodes, not {nodes}")
        everyone = tuple(f"n{number}" for number in range(1, nodes + newcomers + 1))
        self.ids, self.newcomers = everyone[:nodes], everyone[nodes:]
        places = [name for name, count in (regions or {}).items() for _ in range(count)]
        self._region_of = dict(zip(self.ids, places, strict=False))
        self._region_delays_ms = {ALL_REGIONS: delay_ms}
        self._given = directory
        self._settings = in_memory(settings) if memory else settings
        self._has_links = links
        self._command = tuple(command or command_found())
        self._more = dict(environment or {})
        self._nodes: dict[str, NodeProcess] = {}
        self._is_secured = is_secured
        self._restore_certs: Callable[[], None] = lambda: None
        self._slowed_ms: dict[str | Flow, float] = {}
        self._directory: Path | None = None
        self._links: Links | None = None
        self._ports: Ports | None = None
        self._routes: Routes | None = None
        self._faults = NodeFaults(self._nodes)

    # ---- lifecycle ----

    def __enter__(self) -> Self:
        try:
            self.open()
            self.start(*self.ids)
            self.wait_linked()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        crashes = [node.unreported_crashes() for node in self._nodes.values()]
        self.close()
        if isinstance(error, KeyboardInterrupt):
            return  # An interrupted restart makes a node that was killed look as if it had crashed.
        for crash in chain.from_iterable(crashes):
            warnings.warn(crash, RuntimeWarning, stacklevel=2)

    async def __aenter__(self) -> Self:
        try:
            return await awaitable(self.__enter__)()
        except asyncio.CancelledError:
            self.close()
            raise

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await awaitable(self.__exit__)(kind, error, trace)

    def open(self) -> None:
        """Create the cluster's directory and links without starting any node.

        `start` starts the nodes. A `with` block does both.

        Raises:
            KitError: No ports are free, the directory already holds a cluster, or the certificates
                cannot be created.
        """
        everyone = (*self.ids, *self.newcomers)
        self._ports = Ports(len(everyone))
        self._links = Links()
        self._directory = self._given or Path(tempfile.mkdtemp(prefix="kvcluster-"))
        if self._given is None:
            # The relay process removes the directory if this process is killed.
            self._links.own(self._directory)
        files = make_folder(
            self._directory,
            self._ports.numbers,
            self._settings,
            newcomers=len(self.newcomers),
            is_secured=self._is_secured,
            region_of=self._region_of,
        )
        if self._is_secured:
            make_certificates(self._command, self._directory, files.values())
        self._restore_certs = use(certs=self._certs)
        self._routes = Routes(files, self._certs)
        tls = usual()
        for name in everyone:
            command = self._serve(files, name)
            self._nodes[name] = NodeProcess(files[name], command, self._more, tls)
        for name in self.newcomers:
            self._nodes[name].see_off()
        self._apply_delays()

    def close(self) -> None:
        """Kill all nodes, and release the ports and the temporary directory. Idempotent.

        Raises:
            KitError: A node did not exit after SIGKILL.
        """
        for node in self._nodes.values():
            node.strike()  # signal all nodes before waiting for any
        try:
            for node in self._nodes.values():
                node.kill()
        finally:
            self._release()

    def keep(self) -> None:
        """Keep the cluster's directory after `close`, so that it can be inspected."""
        self._given = self.directory
        self._relay.own(None)

    def _release(self) -> None:
        self._restore_certs()
        if self._directory is not None and self._given is None:
            shutil.rmtree(self._directory, ignore_errors=True)
        if self._routes is not None:
            self._routes.close()
            self._routes = None
        if self._links is not None:
            self._links.close()
        if self._ports is not None:
            self._ports.close()

    def _serve(self, files: Mapping[str, NodeFiles], name: str) -> list[str]:
        """Set up the proxied links from a node to its peers, and return the command line that
        starts the node.
        """
        config = SETTINGS if name in self.ids else NEWCOMERS
        words = ["serve", "--node", name, "--config", str(self.directory / config)]
        words += ["--data", str(files[name].folder)]
        if self._has_links:
            for peer in (files[other] for other in files if other != name):
                words += ["--peer", f"{peer.id}={self._relay.open((name, peer.id), peer.port)}"]
        return [*self._command, *words]

    # ---- reuse ----

    def reset(self, timeout_s: float = READY_S) -> None:
        """Call `undo_faults` and `empty`, and wait until every node is healthy.

        Changes of members, keyspaces and users stay. The time that `advance` has added does not.

        Args:
            timeout_s: The maximum time to wait for each node to start, and for all to be healthy.

        Raises:
            KitError: A node exits, or the timeout passed.
        """
        self.undo_faults(timeout_s)
        self._faults.rewind(self._heartbeat_s())
        resetting.empty_when_healthy(responsive(self._nodes), self._command, timeout_s)

    def undo_faults(self, timeout_s: float = READY_S) -> None:
        """Undo every fault and start the stopped members, but keep the data.

        A node that has exited unexpectedly causes a RuntimeWarning.

        Args:
            timeout_s: The maximum time to wait for each node to start.

        Raises:
            KitError: A node exits, or is not ready in time.
        """
        self._open_routes.reset()
        # A brief cut discards the messages that are still delayed, behind which others would wait.
        self._relay.cut(flow for at in self._slowed_ms for flow in self._flows_at(at))
        self._slowed_ms.clear()
        self._region_delays_ms = {ALL_REGIONS: self._region_delays_ms[ALL_REGIONS]}
        self._apply_delays()
        self._relay.cut([])
        for name in self.running:
            self.resume(name)
        self._faults.clear(self._heartbeat_s())
        self.revive(*(name for name in self._nodes if self.pid(name) is None), timeout_s=timeout_s)
        for node in self._nodes.values():
            for crash in node.report_crashes():
                warnings.warn(crash, RuntimeWarning, stacklevel=2)

    def empty(self) -> None:
        """Delete all data of all keyspaces, including locks. Open clients remain usable.

        Raises:
            KitError: No majority of the nodes is running and connected.
        """
        resetting.empty(responsive(self._nodes))

    def each_fault(self, *, only: int | None = None) -> Iterator[Fault]:
        """Yield one round without a fault, and then one for each way in which each call can fail.

        Each round begins with empty keyspaces, and only calls inside `with fault:` can fail. See
        docs/use/testing.md.

        Args:
            only: The number of the only fault to inject, from the report of a failure.

        Raises:
            KitError: The block made no call, or a later round lacked the call that was to fail.
        """
        return each_round(self.client, self.empty, only)

    def async_each_fault(self, *, only: int | None = None) -> AsyncIterator[Fault]:
        """The version of `each_fault` for `async for`, with the same arguments and errors."""
        return AsyncRounds(self.each_fault(only=only))

    # ---- addresses, logs and clients ----

    @property
    def directory(self) -> Path:
        """The cluster's directory. Pass it as `--data` to `kvnode status` and other commands."""
        if self._directory is None:
            raise KitError(_NOT_OPEN)
        return self._directory

    @property
    def seeds(self) -> str:
        """The comma-separated addresses of the initial nodes, for use as a client's seeds."""
        return ",".join(self.node(name).address for name in self.ids)

    @property
    def url(self) -> str:
        """The URL for an application's client or for KVNODE_URL. It is that of `route()`."""
        return self.route().url

    def route(self, name: str = "default") -> Route:
        """Return a network path for clients, which has its own URL and its own faults.

        Args:
            name: Any name but a node's. The same name returns the same route.
        """
        return self._open_routes.get(name, next(iter(self.regions), None))

    def replicas_of(self, key: Key, keyspace: str = "default") -> tuple[str, ...]:
        """Return the ids of a key's replicas, in the order of its preference list.

        Args:
            key: The key, or the name of a collection.
            keyspace: The key's keyspace.

        Raises:
            KitError: The keyspace does not exist, or no node responds.
        """
        topology = topology_of(node_calls.newest_topology(responsive(self._nodes)))
        if keyspace not in topology.keyspaces:
            raise KitError(
                f"unknown keyspace {keyspace!r}; the keyspaces are: {', '.join(topology.keyspaces)}"
            )
        partition = partition_of(token(keyspace, key_bytes(key)), topology.partition_bits)
        numbers = topology.walks[partition][: topology.keyspaces[keyspace].n]
        ids = {member.number: member.id for member in topology.members}
        return tuple(ids[number] for number in numbers if number in ids)

    @property
    def running(self) -> tuple[str, ...]:
        """The ids of the nodes whose processes are running, including paused ones."""
        return tuple(name for name, node in self._nodes.items() if node.pid is not None)

    @property
    def regions(self) -> dict[str, tuple[str, ...]]:
        """The ids of each region's nodes. It is empty for a cluster created without `regions`."""
        return {
            region: tuple(name for name, its in self._region_of.items() if its == region)
            for region in self._region_of.values()
        }

    def node(self, name: str) -> NodeFiles:
        """Return the address and file paths of the node with id `name`."""
        return self._node(name).files

    def pid(self, name: str) -> int | None:
        """Return the pid of the node with id `name`, or None if it is not running."""
        return self._node(name).pid

    def log(self, name: str) -> str:
        """Return the log of the node with id `name`, followed by its standard error output."""
        return self.node(name).log_text()

    def refuse_crashed(self, *names: str) -> None:
        """Check that no node has exited unexpectedly.

        Args:
            *names: The nodes to check. The default is all nodes.

        Raises:
            KitError: A node has crashed. The message includes the end of its log.
        """
        for name in names or self._nodes:
            self._node(name).refuse_crash()

    def metric(self, name: str, metric: str) -> float:
        """Return the value of one of a node's metrics.

        Args:
            name: The node's id.
            metric: The name of an unlabelled metric in /metrics. The prefix `kvnode_` and the
                suffix `_total` are optional.

        Raises:
            KitError: The node does not respond, or has no such metric.
        """
        metric = metric.removeprefix("kvnode_").removesuffix("_total")
        node, series = self._node(name), f"kvnode_{quote(metric)}"
        page = node.page(f"/metrics?name[]={series}&name[]={series}_total")
        # The whole page is much slower to render, but a node before 0.4.0 cannot select metrics.
        return figure(page if series in page else node.page("/metrics"), metric)

    def client(self, **options: Any) -> Client:
        """Return a `kvclient.Client` for this cluster. `options` are passed to its constructor.

        The client is in the first region, unless `options` has `region`.
        """
        return Client(self.seeds, **self._in_first_region() | options)

    def async_client(self, **options: Any) -> AsyncClient:
        """Return a `kvclient.AsyncClient` for this cluster. `options` are passed to its
        constructor.
        """
        return AsyncClient(self.seeds, **self._in_first_region() | options)

    def _in_first_region(self) -> dict[str, Any]:
        return {"region": next(iter(self.regions), ANY_REGION)}

    def via(self, name: str, keyspace: str = "default") -> Coordinator:
        """Return an object whose blocking `get` and `put` go through one node, without retries.

        Args:
            name: The id of the node that coordinates the requests.
            keyspace: The keyspace of the requests.
        """
        return Coordinator(self.node(name), keyspace)

    # ---- processes -------------------------------------------------------------------------------

    def start(self, *names: str, timeout_s: float = READY_S) -> None:
        """Start nodes, and wait until they are ready. Nodes that have left the cluster are skipped.

        The call waits until the nodes serve requests. Unless a node is down, paused or cut off, it
        then gives them up to ten seconds to catch up, so that the next fault is the only one.

        Args:
            *names: The nodes to start. The default is all initial nodes that are not running.
            timeout_s: The maximum time to wait for each node.

        Raises:
            KitError: A named node is already running, or a node is not ready in time, or it exits.
                In the last case the message includes the end of its log.
        """
        for name in names:
            if self.pid(name) is not None:
                raise KitError(f"{name} is already running")
        self.revive(*(names or self.ids), timeout_s=timeout_s)
        members = [node for node in self._nodes.values() if node.standing == "inside"]
        if not self._relay.cut_flows and all(node.pid and not node.is_paused for node in members):
            deadline = monotonic() + _CATCH_UP_S
            for name in names or self.ids:
                self._node(name).wait_caught_up(deadline)

    def revive(self, *names: str, timeout_s: float = READY_S) -> None:
        """Like `start`, but skip running nodes, and wait only until they serve. It is thread-safe.

        Args:
            *names: The nodes to start.
            timeout_s: The maximum time to wait for each node.

        Raises:
            KitError: A node exits, or is not ready in time.
        """
        nodes = [self._node(name) for name in names]
        for node in nodes:
            if (pid := node.revive()) is not None:
                self._relay.watch(pid)
        for node in nodes:
            node.wait_ready(timeout_s)

    def kill(self, *names: str, signal: int = SIGKILL) -> None:
        """Send a signal to nodes. After SIGKILL or SIGTERM, wait until they have exited.

        Args:
            *names: The nodes to signal.
            signal: The signal to send.

        Raises:
            KitError: A node is not running, or does not exit in time.
        """
        nodes = [self._node(name) for name in names]
        pids = [node.pid for node in nodes]
        for node in nodes:
            node.signal(signal)
        for node, pid in zip(nodes, pids, strict=True) if signal in _ENDINGS else ():
            end_s = END_S + self._limit_s("drain_ms", 0) if signal == SIGTERM else END_S
            if not node.wait(end_s):
                raise KitError(f"{node.files.id} is still running {end_s} s after signal {signal}")
            if pid is not None:
                self._relay.forget(pid)

    def restart(self, *names: str) -> None:
        """Stop nodes gracefully, start them again, and wait until they are ready.

        Args:
            *names: The nodes to restart.

        Raises:
            KitError: A node is not running, or does not stop or start in time.
        """
        self.kill(*names, signal=SIGTERM)
        self.start(*names)

    def pause(self, *names: str) -> None:
        """Suspend nodes with SIGSTOP, as if their machines hung. Their connections stay open.

        Args:
            *names: The nodes to pause.

        Raises:
            KitError: A node is not running, or does not stop in time.
        """
        for name in names:
            self._node(name).pause()

    def resume(self, *names: str) -> None:
        """Resume paused nodes.

        Args:
            *names: The nodes to resume. The default is all paused nodes.

        Raises:
            KitError: A node is not running.
        """
        halted = [name for name, node in self._nodes.items() if node.is_paused]
        for name in names or halted:
            self._node(name).resume()

    def wipe(self, *names: str) -> None:
        """Kill nodes and delete their data, but not their logs. `start` restarts them empty.

        Args:
            *names: The nodes to wipe. They do not have to be running.
        """
        self.kill(*(name for name in names if self._node(name).pid is not None))
        for name in names:
            self.node(name).wipe()

    # ---- membership ----

    def change(self, wanted: str, timeout_s: float = changing.CHANGE_S) -> None:
        """Change the cluster's membership, and wait until the change is complete.

        A joining node starts empty. The call returns when joining nodes own their partitions,
        leaving nodes have exited, and a new weight or rack has moved its replicas.

        Args:
            wanted: The change, such as `add n6`, `remove n2`, `replace n2 n6`, `set n2 --weight 2`
                or `regroup`. Use the `newcomers` argument of `Cluster` to have nodes to add.
            timeout_s: The timeout for the whole change.

        Raises:
            KitError: The change is invalid, was cancelled or timed out, or a joining node crashed.
        """
        asyncio.run(self.async_change(wanted, timeout_s))

    async def async_change(self, wanted: str, timeout_s: float = changing.CHANGE_S) -> None:
        """The async version of `change`, with the same arguments and errors."""
        topology = await changing.change(self._nodes, self._relay.watch, wanted, timeout_s)
        if self._region_of:
            self._region_of = {member.id: member.region for member in topology.members}
            self._apply_delays()

    # ---- the network -----------------------------------------------------------------------------

    def partition(self, groups: str | Groups) -> None:
        """Partition the network, so that nodes can reach each other only within groups.

        This replaces all earlier partitions and cuts.

        Args:
            groups: Lists of node ids. A node in several groups reaches all of them, and a node in
                none is isolated. Alternatively the name of a shape: `halves`, `bridge`, `ring` or
                `isolated` (n1). See `shapes.groups_of`.

        Raises:
            ValueError: The shape or a node is unknown, or the shape needs more nodes.
            KitError: The cluster was created with `links=False`.
        """
        chosen = groups_of(groups, self.ids) if isinstance(groups, str) else groups
        self.cut_flows(flows_cut(self.ids, chosen))

    def isolate(self, name: str) -> None:
        """Cut one node off from all others. This replaces all earlier partitions and cuts.

        Args:
            name: The node's id.

        Raises:
            KitError: The cluster was created with `links=False`.
        """
        self._node(name)
        self.partition([[other for other in self.ids if other != name]])

    def cut(self, source: str, sink: str) -> None:
        """Cut the traffic between two nodes in one direction, in addition to earlier cuts.

        Args:
            source: The node whose traffic is blocked.
            sink: The node that no longer receives it.

        Raises:
            KitError: The nodes are the same, or the cluster was created with `links=False`.
        """
        self.cut_flows([*self._relay.cut_flows, self._flow(source, sink)])

    def cut_region(self, region: str) -> None:
        """Cut a region off from all others, in addition to earlier cuts. Clients still reach it.

        Args:
            region: The region's name.

        Raises:
            KitError: The region is unknown, or the cluster was created with `links=False`.
        """
        self._refuse_unknown_region(region)
        self.cut_flows([*self._relay.cut_flows, *flows_across(self._region_of, region)])

    def cut_flows(self, flows: Iterable[Flow]) -> None:
        """Block exactly the given one-way links between nodes, and heal all others. Blocked traffic
        stalls.

        Args:
            flows: Pairs of node ids, each as (sender, receiver).

        Raises:
            KitError: A pair names the same node twice, or the cluster was created with
                `links=False`.
        """
        self._require_links("cut")
        self._relay.cut([self._flow(*flow) for flow in flows])

    def heal(self) -> None:
        """Undo all partitions and cuts, including those of routes. The affected connections are
        reset, and the nodes reconnect.

        Raises:
            KitError: The cluster was created with `links=False`.
        """
        self.cut_flows([])
        self._open_routes.heal()

    def slow(self, where: str | Flow, delay_ms: float) -> None:
        """Add latency to the traffic between nodes. If several delays apply, the longest is used.

        Args:
            where: A node's id for all its traffic with other nodes, or a (sender, receiver) pair.
            delay_ms: The delay. 0 removes the delay that was set for the same `where`.

        Raises:
            KitError: The cluster was created with `links=False`.
        """
        self._require_links("slow")
        self._flows_at(where)  # validate before storing it
        self._slowed_ms[where] = delay_ms
        self._apply_delays()

    def delay_region(self, region: str, delay_ms: float) -> None:
        """Set the delay between a region and all others, in place of the earlier one.

        Args:
            region: The region's name.
            delay_ms: The delay each way.

        Raises:
            KitError: The region is unknown, or the cluster was created with `links=False`.
        """
        self._require_links("slow")
        self._refuse_unknown_region(region)
        self._region_delays_ms.pop(region, None)
        self._region_delays_ms[region] = delay_ms
        self._apply_delays()

    def _apply_delays(self) -> None:
        between = region_delays(self._region_of, self._region_delays_ms)
        slowed: list[tuple[str | Flow, float]] = [*self._slowed_ms.items(), *between.items()]
        # Sort so that the longest delay of a link is applied last.
        slowed.sort(key=lambda each: each[1])
        self._relay.slow({flow: ms for at, ms in slowed for flow in self._flows_at(at)})

    def wait_linked(self, timeout_s: float = 30.0) -> None:
        """Wait until every running node is connected to every other running node.

        Args:
            timeout_s: The maximum time to wait.

        Raises:
            KitError: The timeout passed.
        """
        with self.client(session=False, timeout=timeout_s) as db:
            until(
                lambda: self._is_linked(db),
                timeout_s,
                "the nodes are not all connected to each other",
            )

    def _is_linked(self, db: Client) -> bool:
        running = set(self.running)
        try:
            status = db.status(timeout=_STATUS_S)
        except KVError:
            return False
        statuses = {name: one for name, one in status.items() if one is not None}
        return all(
            name in statuses
            and {peer for peer, state in statuses[name].peers.items() if state == "up"}
            >= running - {name}
            for name in running
        )

    # ---- clocks and disks ------------------------------------------------------------------------

    def advance(self, seconds: float) -> None:
        """Move the cluster's time forward, and wait until the running nodes use the new time.

        TTLs and leases run out as if the application had been suspended for that long. Timeouts and
        this machine's clock are not affected.

        Args:
            seconds: The time to skip.

        Raises:
            ValueError: The time is negative, or the total exceeds 20 years.
            KitError: No node responds, or the nodes do not agree on the new time.
        """
        self._faults.advance(seconds, self._heartbeat_s())

    def time(self) -> float:
        """Return the cluster's time in seconds since 1970, including what `advance` has added."""
        return self._faults.now_ms() / 1_000

    def skew(self, name: str, offset_ms: float) -> None:
        """Offset a node's wall clock. The node applies this within 0.1 s.

        Args:
            name: The node's id.
            offset_ms: How far the clock is ahead, or behind if negative. 0 removes the offset.
        """
        self._faults.skew(self.node(name), offset_ms)

    def slow_disk(self, name: str, delay_ms: float) -> None:
        """Delay every sync of a node's write-ahead log. The node applies this within 0.1 s.

        Args:
            name: The node's id.
            delay_ms: The delay per sync. 0 removes it.
        """
        self._faults.slow_disk(self.node(name), delay_ms)

    def stall_disk(self, name: str) -> None:
        """Keep every sync of a node's write-ahead log from ending, until `slow_disk(name, 0)`.

        Args:
            name: The node's id.
        """
        self.slow_disk(name, STALLED_MS)

    # ---- awaitable forms ----

    async_start = awaitable(start)
    async_revive = awaitable(revive)
    async_kill = awaitable(kill)
    async_restart = awaitable(restart)
    async_pause = awaitable(pause)
    async_wipe = awaitable(wipe)
    async_wait_linked = awaitable(wait_linked)
    async_reset = awaitable(reset)
    async_undo_faults = awaitable(undo_faults)
    async_empty = awaitable(empty)
    async_advance = awaitable(advance)

    # ---- helpers ----

    @property
    def _certs(self) -> Path | None:
        return self.directory.absolute() / CERTS if self._is_secured else None

    @property
    def _open_routes(self) -> Routes:
        if self._routes is None:
            raise KitError(_NOT_OPEN)
        return self._routes

    def _limit_s(self, name: str, default_ms: float) -> float:
        """Return a duration from the `[limits]` of the settings, in seconds."""
        return float(tomllib.loads(self._settings).get("limits", {}).get(name, default_ms)) / 1_000

    def _heartbeat_s(self) -> float:
        return self._limit_s("heartbeat_ms", _HEARTBEAT_MS)

    @property
    def _relay(self) -> Links:
        if self._links is None:
            raise KitError(_NOT_OPEN)
        return self._links

    def _node(self, name: str) -> NodeProcess:
        if not self._nodes:
            raise KitError(_NOT_OPEN)
        if name not in self._nodes:
            raise KitError(f"unknown node {name!r}; the nodes are: {', '.join(self._nodes)}")
        return self._nodes[name]

    def _require_links(self, verb: str) -> None:
        if not self._has_links:
            raise KitError(
                f"cannot {verb} the network between nodes: this cluster was created with "
                "links=False"
            )

    def _refuse_unknown_region(self, region: str) -> None:
        if region not in self.regions:
            raise KitError(
                f"unknown region {region!r}; the regions are: {', '.join(self.regions) or 'none'}"
            )

    def _flow(self, source: str, sink: str) -> Flow:
        self._node(source)
        self._node(sink)
        if source == sink:
            raise KitError(f"a network fault needs two different nodes, got {source} twice")
        return source, sink

    def _flows_at(self, where: str | Flow) -> list[Flow]:
        if not isinstance(where, str):
            return [self._flow(*where)]
        self._node(where)
        return [flow for flow in flows_between(self.ids) if where in flow]
