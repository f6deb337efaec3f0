"""Cuts and delays the links between a test cluster's nodes."""

from __future__ import annotations

from collections.abc import Iterable

from kvclient._api.client import Client
from kvclient.errors import KVError
from kvclient.testing._cluster.clients import ClusterClients
from kvclient.testing.awaitables import awaitable
from kvclient.testing.files import (
    KitError,
)
from kvclient.testing.process import until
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

_STATUS_S = 2.0


class ClusterNetwork(ClusterClients):
    """The methods of `Cluster` that inject network faults."""

    _has_links: bool
    _slowed_ms: dict[str | Flow, float]
    _region_delays_ms: dict[str, float]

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

    async_wait_linked = awaitable(wait_linked)

    def _undo_network_faults(self) -> None:
        self._open_routes.reset()
        # A brief cut discards the messages that are still delayed, behind which others would wait.
        self._relay.cut(flow for at in self._slowed_ms for flow in self._flows_at(at))
        self._slowed_ms.clear()
        self._region_delays_ms = {ALL_REGIONS: self._region_delays_ms[ALL_REGIONS]}
        self._apply_delays()
        self._relay.cut([])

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
