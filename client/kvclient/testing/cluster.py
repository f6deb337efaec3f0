"""`Cluster`: a real cluster on this machine, with methods that inject faults.

Invariants:
- Entering the `with` block returns when every node is ready and connected to every other node.
- Leaving it frees all processes, ports and files, even after an error or if this process is killed.
  A directory that the caller supplied or chose to keep is not removed.
- A method returns when its action has been performed. Unless it says otherwise, it does not wait
  for the consequences, such as other nodes noticing a failure.
- Nodes are never restarted automatically, and only processes that this object started are touched.

This module opens, resets and closes a cluster. The other methods are in the base classes, in
`_cluster`. The network faults of `Cluster` affect the links between nodes, and those of a `Route`
affect clients. See docs/use/chaos.md.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import warnings
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from types import TracebackType
from typing import Self
from weakref import WeakSet

from kvclient.testing import nemesis, resetting, schedule
from kvclient.testing._cluster.clocks import ClusterClocks
from kvclient.testing._cluster.processes import READY_S, ClusterProcesses
from kvclient.testing.awaitables import awaitable
from kvclient.testing.call_faults.rounds import AsyncRounds, Fault, each_round
from kvclient.testing.certificates import make_certificates
from kvclient.testing.environment import add_test_addresses, use
from kvclient.testing.files import (
    CERTS,
    NEWCOMERS,
    SETTINGS,
    NodeFiles,
    in_memory,
    make_folder,
    with_regions,
)
from kvclient.testing.links import Links
from kvclient.testing.node_faults import NodeFaults
from kvclient.testing.ports import Ports
from kvclient.testing.process import NodeProcess, command_found, responsive
from kvclient.testing.routes import Routes
from kvclient.testing.shapes import (
    ALL_REGIONS,
    Flow,
)
from kvproto.text.paths import user_path
from kvproto.transport.tls import usual

NODES_MAX = 50


class Cluster(ClusterClocks, ClusterProcesses):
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
        self._given = None if directory is None else user_path(directory)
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
        self._schedules = WeakSet[Generator[int, None, None]]()
        """The loops of `during`. One that the test has dropped ends by itself."""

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
        add_test_addresses(node.address for node in files.values())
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
        self._end_schedules()  # They would start nodes again.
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

    def _end_schedules(self) -> None:
        for loop in [*self._schedules]:
            loop.close()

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

    def _problems(self) -> list[tuple[str, str]]:
        """Return the titles and texts of the sections for the report of a failed test."""
        nodes = self._nodes.items()
        sections = [(f"log of {name}", text) for name, node in nodes if (text := node.problems())]
        if self._given is not None:
            sections.append(("full logs", "\n".join(str(node.files.log) for _, node in nodes)))
        return sections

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
        self._end_schedules()
        self._undo_network_faults()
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

    def during(self, faults: Sequence[schedule.Fault]) -> Iterator[int]:
        """Yield 0, 1, 2 and so on, while a background thread injects the faults of a schedule.

        The loop ends when the last fault has been undone. Leaving it early undoes all faults.

        Args:
            faults: The schedule, as from `kvclient.testing.schedule.by_chance`. Its times count
                from the start of the loop. It must not change the cluster's topology.

        Raises:
            KitError: The schedule is empty or changes the topology, or a fault could not be
                injected or undone.
        """
        self._schedules.add(loop := nemesis.count_during(self, faults))
        return loop

    def each_fault(
        self, *, only: int | None = None, crashes: bool = False, races: bool = False
    ) -> Iterator[Fault]:
        """Yield one round without a fault, and then one for each way in which each call can fail.

        Each round begins with empty keyspaces, and only calls inside `with fault:` can fail. See
        docs/use/testing.md.

        Args:
            only: The number of the only fault to inject, from the report of a failure.
            crashes: Whether further rounds end the block before each write and after the last, as
                if its process had been killed.
            races: Whether further rounds hold each call back while the block's other threads and
                tasks run, give concurrent increments the same number, and pause a lock's holder
                until another caller has taken over. All rounds then run their calls one at a time,
                in a repeatable order.

        Raises:
            KitError: The block made no call, a later round lacked the call that was to fail, or
                `races` cannot control one of the callers.
        """
        return each_round(self.client, self.empty, only, crashes=crashes, races=races)

    def async_each_fault(
        self, *, only: int | None = None, crashes: bool = False, races: bool = False
    ) -> AsyncIterator[Fault]:
        """The version of `each_fault` for `async for`, with the same arguments and errors."""
        return AsyncRounds(self.each_fault(only=only, crashes=crashes, races=races))

    async_reset = awaitable(reset)
    async_undo_faults = awaitable(undo_faults)
    async_empty = awaitable(empty)

    @property
    def _certs(self) -> Path | None:
        return self.directory.absolute() / CERTS if self._is_secured else None
