"""Simulates the network between the nodes of a cluster on this machine.

A link with a fault leads through the test kit's relay, which runs detached. So do the links between
regions that were given a delay. Running nodes switch over as kvnode.lifecycle.routes describes.

    DIR/links.json   the faults and delays; only a cluster with this file uses the relay
    DIR/relay.sock   the relay's control socket

Invariants:
- All other links are direct, so a cluster without faults pays nothing.
- A link moves to the relay before its fault begins, so it stalls as it does in the test kit.
- The relay stops with the last fault, with the cluster, or when DIR is removed.
- Delays between regions last through a restart of the cluster, and faults do not.
- A fault is refused if a running node would bypass it.

Callers that change anything hold the cluster's lock.
"""

from __future__ import annotations

import json
import resource
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from kvclient.testing.links import DetachedLinks
from kvclient.testing.shapes import (
    ALL_REGIONS,
    Flow,
    Groups,
    flows_across,
    flows_between,
    flows_cut,
    region_delays,
)
from kvnode.cli.arguments import command_line
from kvnode.cli.cluster.node_files import (
    JOINING_SUFFIX,
    LINKS_FILE,
    ClusterError,
    InjectedFault,
    LocalNode,
    local_node,
)
from kvnode.lifecycle import routes
from kvnode.runtime.settings.config import NodeConfig
from kvnode.storage.durable import write_file

CONFIRM_S = 15.0
_POLL_S = 0.01
_FILES_PER_LINK = 6
"""The relay needs a listener and two sockets for each of two streams, and one is in reserve."""


@dataclass(slots=True)
class _Faults:
    """The contents of links.json."""

    delays_ms: dict[str, float] = field(default_factory=dict)
    """The delays of regions, in the order of setting."""
    cut: list[str] = field(default_factory=list)
    """The regions that are cut off."""
    isolated: list[str] = field(default_factory=list)
    groups: list[list[str]] = field(default_factory=list)
    """The sides of a network partition. A node that was added later reaches all of them."""
    slow_ms: dict[str, float] = field(default_factory=dict)


class Network:
    """The links between the nodes of a local cluster, given its nodes and those that run."""

    def __init__(
        self, directory: Path, nodes: Sequence[NodeConfig], running: Collection[str]
    ) -> None:
        self._nodes = {one.id: local_node(directory, one) for one in nodes}
        # cluster.toml has a new node's real region only after the node has joined.
        members = [one for one in nodes if not (directory / f"{one.id}{JOINING_SUFFIX}").exists()]
        self._region_of = {one.id: one.region for one in members}
        self._running = running
        self._directory = directory
        self._file = directory / LINKS_FILE
        self._relay = DetachedLinks(directory)
        try:
            self._faults = _Faults(**json.loads(self._file.read_text()))
        except FileNotFoundError:
            self._faults = _Faults()
        except (ValueError, TypeError) as error:
            raise ClusterError(f"{self._file} is invalid, so remove it: {error}") from error
        if not running:
            self._faults = _Faults(self._faults.delays_ms)

    def faults(self) -> list[InjectedFault]:
        """Return the faults that are in effect."""
        faults, nodes = self._faults, self._nodes
        found = [
            InjectedFault("isolate", [name], f"{name} is isolated from the other nodes")
            for name in faults.isolated
        ]
        if faults.groups:
            sides = " | ".join(",".join(group) for group in faults.groups)
            text = f"the network is partitioned into {sides}"
            found.append(InjectedFault("partition", self._partitioned(), text))
        for name, ms in faults.slow_ms.items():
            text = f"the links of {name} take {ms:g} ms each way"
            found.append(InjectedFault("slow", [name], text))
        for region in faults.cut:
            inside = [name for name, its in self._region_of.items() if its == region]
            found.append(InjectedFault("cut-region", inside, f"region {region} is cut off"))
        return [fault for fault in found if nodes.keys() & fault.nodes]

    def isolate(self, names: Sequence[str]) -> None:
        """Cut each of the nodes off from all others, in place of an earlier partition."""
        self._faults.isolated, self._faults.groups = [*names], []
        self._inject()

    def partition(self, groups: Groups) -> None:
        """Let nodes reach each other only within groups, in place of an earlier partition."""
        alone = [[name] for name in self._nodes if not any(name in group for group in groups)]
        self._faults.isolated, self._faults.groups = [], [*map(list, groups), *alone]
        self._inject()

    def slow(self, name: str, delay_ms: float) -> None:
        """Set the one-way delay between a node and all others."""
        self._faults.slow_ms[name] = delay_ms
        if not delay_ms:
            del self._faults.slow_ms[name]
        self._inject()

    def cut(self, region: str) -> None:
        """Cut a region off from all others, in addition to earlier cuts."""
        self._faults.cut = sorted({*self._faults.cut, region})
        self._inject()

    def delay(self, delay_ms: float, region: str = ALL_REGIONS) -> None:
        """Set the one-way delay between a region and all others."""
        self._faults.delays_ms.pop(region, None)
        self._faults.delays_ms[region] = delay_ms
        self._inject()

    def heal_regions(self) -> list[str]:
        """Undo the cuts of regions, and return those regions."""
        healed, self._faults.cut = self._faults.cut, []
        self.apply()
        return healed

    def heal(self) -> None:
        """Undo all faults. The delays between regions stay."""
        self._faults = _Faults(self._faults.delays_ms)
        self.apply()

    def apply(self) -> None:
        """Make the relay and all nodes' routes match the faults, also before nodes start."""
        cut, delays_ms = self._cut_flows(), self._delays_ms()
        addresses = self._open({*cut, *delays_ms})
        self._save()
        try:
            self._reroute(addresses)
        finally:  # One node that does not confirm must not keep the faults from the others.
            if addresses:
                self._relay.slow(delays_ms)
                self._relay.cut(cut)
            else:
                self._relay.close()

    def _inject(self) -> None:
        if not self._running:
            self._save()
            return
        moving = {source for source, _ in (*self._cut_flows(), *self._delays_ms())}
        if late := self._wait_for(lambda node, used: used is not None or node.id not in moving):
            restart = command_line(f"restart {late}", self._directory)
            raise ClusterError(
                f"{late} accepts no network faults, because it is still starting: "
                f"try again, or run `{restart}`"
            )
        self.apply()

    def _save(self) -> None:
        if content := {name: value for name, value in asdict(self._faults).items() if value}:
            write_file(self._file, json.dumps(content) + "\n")
        else:
            self._file.unlink(missing_ok=True)

    def _partitioned(self) -> list[str]:
        return [*dict.fromkeys(name for group in self._faults.groups for name in group)]

    def _flows_of(self, name: str) -> list[Flow]:
        return [flow for flow in flows_between(self._nodes) if name in flow]

    def _cut_flows(self) -> list[Flow]:
        faults = self._faults
        flows = flows_cut(self._partitioned(), faults.groups)
        flows += [flow for name in faults.isolated for flow in self._flows_of(name)]
        flows += [flow for name in faults.cut for flow in flows_across(self._region_of, name)]
        return [flow for flow in flows if self._nodes.keys() >= {*flow}]

    def _delays_ms(self) -> dict[Flow, float]:
        delays_ms = region_delays(self._region_of, self._faults.delays_ms)
        for name, ms in self._faults.slow_ms.items():
            delays_ms |= {flow: max(ms, delays_ms.get(flow, 0)) for flow in self._flows_of(name)}
        return delays_ms

    def _open(self, flows: Collection[Flow]) -> dict[Flow, str]:
        """Open links in the relay, and return the address of each."""
        if flows:
            _allow_open_files(_FILES_PER_LINK * len(flows))
            if not self._relay.is_running():
                self._relay.start()
        sinks = {flow: self._nodes[flow[1]] for flow in flows}
        return {flow: self._relay.open(flow, sink.port, sink.host) for flow, sink in sinks.items()}

    def _reroute(self, addresses: dict[Flow, str]) -> None:
        wanted: dict[str, dict[str, str]] = {name: {} for name in self._nodes}
        for (source, sink), address in addresses.items():
            wanted[source][sink] = address
        for node in self._nodes.values():
            node.routes.request(wanted[node.id])
            if running := node.process():
                running.send(routes.SIGNAL)
        if late := self._wait_for(lambda node, used: used in (None, wanted[node.id])):
            raise ClusterError(
                f"{late} has not switched its links after {CONFIRM_S:.0f} s, so the change is "
                f"incomplete: see {self._nodes[late].log}, and repeat the command"
            )

    def _wait_for(self, is_done: Callable[[LocalNode, dict[str, str] | None], bool]) -> str | None:
        """Wait until each node's confirmed routes pass a check; return a node that times out.

        A paused node is skipped, because it handles the signal as soon as it resumes.
        """
        deadline = time.monotonic() + CONFIRM_S
        for node in self._nodes.values():
            while (running := node.process()) and not running.is_suspended():
                if is_done(node, node.routes.confirmed(running.pid)):
                    break
                if time.monotonic() > deadline:
                    return node.id
                time.sleep(_POLL_S)
        return None


def _allow_open_files(needed: int) -> None:
    """Raise the limit on open files, which the relay inherits, and check that it is enough."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (most, 10_240):  # macOS rejects "unlimited", and accepts the second number.
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, most))
            break
    allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= allowed < needed:
        raise ClusterError(
            f"the relay needs {needed:,} open files for these links, but the limit is "
            f"{allowed:,}: raise `ulimit -n`, or use fewer nodes"
        )
