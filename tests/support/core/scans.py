"""Functions that fill the stores of the in-memory cluster directly, and scan them as a client."""

from __future__ import annotations

from kvnode.core.keys import StorageKey
from kvnode.core.messages.events import Outbox
from kvnode.core.messages.scans import (
    ClientList,
    ClientLists,
    KeyRange,
    ListedKey,
    ListResult,
    ScanDetail,
    SliceRequest,
)
from kvnode.core.node import Node
from kvnode.core.ring.topology import Topology
from kvnode.core.versions.dvvset import Record
from kvnode.core.versions.record import encode
from tests.support.core.cluster import SESSION, Cluster, Envelope
from tests.unit.core.builders import DEFAULT, SECOND_US


class _RecordingReader:
    """Adds a node's requests for its own slices, which need no message, to `sent`."""

    def __init__(self, node: Node, sent: list[Envelope]) -> None:
        self._slices, self._sent = node.slices, sent
        self.is_sparse = node.slices.is_sparse

    def on_request(self, peer: int, request: SliceRequest, out: Outbox) -> None:
        self._sent.append(Envelope(peer, peer, request))
        self._slices.on_request(peer, request, out)


def scan_cluster(members: int | Topology = 3) -> Cluster:
    """Return a cluster without background jobs, whose `sent` lists all slices."""
    cluster = Cluster(members, jobs=())
    for host in cluster.hosts.values():
        host.node.pages._slices = _RecordingReader(host.node, cluster.sent)
    return cluster


def store(cluster: Cluster, key: StorageKey, record: Record, *numbers: int) -> None:
    """Store a record on these nodes, by default on all replicas of its partition."""
    data, partition = encode(key, record), cluster[1].replica.trees.partition_of(key)
    for number in numbers or cluster.topology.owner_numbers[partition]:
        cluster[number].stored()[key] = data


def request_page(cluster: Cluster, span: KeyRange, *, at: int = 1, **changes: object) -> None:
    """Hand the request for one page to a node, and deliver nothing."""
    request = ClientList(
        id=7,
        keyspace=DEFAULT,
        span=span,
        what=ScanDetail.KEYS,
        r=2,
        limit=4_096,
        deadline_us=cluster.now + 5 * SECOND_US,
    )
    cluster.turn(at, ClientLists(SESSION, (request._replace(**changes),)))


def scan_page(cluster: Cluster, span: KeyRange, **changes: object) -> None:
    """Request one page, and deliver all messages. The response is added to `cluster.pages`."""
    request_page(cluster, span, **changes)
    cluster.deliver()


def scan_all(cluster: Cluster, span: KeyRange, **changes: object) -> list[ListedKey]:
    """Return the keys of all pages of a scan."""
    found: list[ListedKey] = []
    while True:
        scan_page(cluster, span, **changes)
        page = cluster.pages.pop()
        assert isinstance(page, ListResult), page
        found += page.listed
        if not page.place:
            return found
        span = span._replace(**{"end" if span.is_reverse else "start": page.place})
