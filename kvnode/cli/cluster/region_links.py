"""Simulates the network between the regions of a cluster on this machine.

Nodes reach their peers in other regions through the test kit's relay, which runs detached.

    DIR/links.json   the delays and cuts; only a cluster with this file uses the relay
    DIR/relay.sock   the relay's control socket

Invariants:
- The relay starts before the first node, and stops with the cluster or when DIR is removed.
- Delays last through a restart of the cluster, and cuts do not.
- A cut or a delay is refused if a running node would bypass it.

Callers hold the cluster's lock.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from kvclient.testing.links import DetachedLinks
from kvclient.testing.shapes import ALL_REGIONS, flows_across, region_delays
from kvnode.cli.arguments import command_line
from kvnode.cli.cluster.node_files import JOINING_SUFFIX, LINKS_FILE, ClusterError, local_node
from kvnode.runtime.settings.config import NodeConfig
from kvnode.storage.durable import write_file


@dataclass(slots=True)
class _Faults:
    """The contents of links.json: the delays in the order of setting, and the cut regions."""

    delays_ms: dict[str, float] = field(default_factory=dict)
    cut: list[str] = field(default_factory=list)


class RegionLinks:
    """The links between the regions of a local cluster, given its nodes and those that run."""

    def __init__(
        self, directory: Path, nodes: Sequence[NodeConfig], running: Collection[str]
    ) -> None:
        # cluster.toml has a new node's real region only after the node has joined.
        members = [one for one in nodes if not (directory / f"{one.id}{JOINING_SUFFIX}").exists()]
        self._nodes = {one.id: local_node(directory, one) for one in members}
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

    def connect(self, names: Collection[str]) -> dict[str, list[str]]:
        """Open the links of nodes that are about to start, and return their --peer options."""
        if not self._relay.is_running():
            if self._running:
                raise self._needs_restart("the relay between the regions has stopped")
            self._relay.start()
            self._faults.cut.clear()
        self._apply()
        options: dict[str, list[str]] = {name: [] for name in names}
        for source, sink in flows_across(self._region_of):
            if source in options:
                peer = self._nodes[sink]
                address = self._relay.open((source, sink), peer.port, peer.host)
                options[source] += ["--peer", f"{sink}={address}"]
        return options

    def cut(self, region: str) -> None:
        """Cut a region off from all others, in addition to earlier cuts."""
        self._refuse_bypass()
        self._faults.cut = sorted({*self._faults.cut, region})
        self._apply()

    def heal(self) -> list[str]:
        """Undo all cuts, and return the regions that were cut off."""
        healed, self._faults.cut = self._faults.cut, []
        if healed:
            self._apply()
        return healed

    def delay(self, delay_ms: float, region: str = ALL_REGIONS) -> None:
        """Set the one-way delay between a region and all others."""
        self._refuse_bypass()
        self._faults.delays_ms.pop(region, None)
        self._faults.delays_ms[region] = delay_ms
        self._apply()

    def _apply(self) -> None:
        faults, region_of = self._faults, self._region_of
        write_file(self._file, json.dumps(asdict(faults)) + "\n")
        if self._relay.is_running():
            self._relay.slow(region_delays(region_of, faults.delays_ms))
            self._relay.cut(flow for name in faults.cut for flow in flows_across(region_of, name))

    def _refuse_bypass(self) -> None:
        relayed = self._relay.opened() if self._relay.is_running() else set()
        for source, sink in flows_across(self._region_of):
            if source in self._running and (source, sink) not in relayed:
                raise self._needs_restart(f"{source} does not reach {sink} through the relay")

    def _needs_restart(self, reason: str) -> ClusterError:
        down = command_line("down", self._directory)
        up = command_line("up" if self._file.exists() else "up --delay-ms 0", self._directory)
        return ClusterError(f"{reason}: run `{down}`, and then `{up}`")
