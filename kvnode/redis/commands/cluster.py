"""The commands with which a cluster client spreads its keys over the nodes.

The slots are divided evenly among the nodes that are offered (kvnode.redis.cluster.discovery), and
have nothing to do with where a key is stored. A client with an outdated slot map is still served,
so no command returns MOVED, ASK or CROSSSLOT.
"""

from __future__ import annotations

from binascii import crc_hqx
from typing import Final

from kvnode.redis.cluster.discovery import Endpoint, Health
from kvnode.redis.commands.subscriber_counts import note_cluster_client
from kvnode.redis.execution.table import command
from kvnode.redis.protocol.replies import OK, Reply, Text
from kvnode.redis.state.session import Session

SLOTS: Final = 16_384
_FLAGS = {Health.UP: "master", Health.SUSPECTED: "master,fail?", Health.DOWN: "master,fail"}


@command(
    "CLUSTER SLOTS",
    2,
    differences="Each node that is up and is not leaving is a primary without replicas. Any node "
    "serves any key, so there is no MOVED or CROSSSLOT error. Every node also answers KEYS, SCAN "
    "and DBSIZE for all keys, so send these to one node only. A node that is cut off from the "
    "others returns CLUSTERDOWN, so that the client asks the next one.",
)
def slots(session: Session, _: list[bytes]) -> Reply:
    """Divide the slots evenly among the nodes that are up."""
    note_cluster_client(session)
    ranges = _ranges(session.host.discovery.require_offered("CLUSTERDOWN"))
    return [[*span, [node.host, node.port, node.id, {}]] for node, span in ranges.items()]


@command("CLUSTER SHARDS", 2, differences="It lists the same nodes and slots as CLUSTER SLOTS.")
def shards(session: Session, _: list[bytes]) -> Reply:
    """Describe each node that is up as a shard."""
    note_cluster_client(session)
    port_field = "port" if session.host.gate is None else "tls-port"
    return [
        {
            "slots": span,
            "nodes": [
                {
                    "id": node.id,
                    port_field: node.port,
                    "ip": node.host,
                    "endpoint": node.host,
                    "role": "master",
                    "replication-offset": 0,
                    "health": "online",
                }
            ],
        }
        for node, span in _ranges(session.host.discovery.require_offered("CLUSTERDOWN")).items()
    ]


@command(
    "CLUSTER NODES",
    2,
    differences="Members that are down, suspected or leaving have no slots. The cluster bus port "
    "is the node's only port, and the times of ping and pong are 0.",
)
def nodes(session: Session, _: list[bytes]) -> Reply:
    """Describe every member in one line."""
    note_cluster_client(session)
    discovery = session.host.discovery
    ranges = _ranges(discovery.offered())
    lines = []
    for node in discovery.members():
        flags = "myself," * node.is_self + _FLAGS[node.health]
        link = "disconnected" if node.health is Health.DOWN else "connected"
        span = " {}-{}".format(*ranges[node]) if node in ranges else ""
        address = f"{node.host}:{node.port}@{node.port}"
        lines.append(f"{node.id} {address} {flags} - 0 0 {node.number} {link}{span}\n")
    return Text("".join(lines))


@command(
    "CLUSTER INFO",
    2,
    differences="The state is `fail` only if the node has no node to offer. It does not say "
    "whether every key has a quorum. There are no message statistics.",
)
def info(session: Session, _: list[bytes]) -> Reply:
    """Return the cluster's state and size."""
    node = session.host.node
    size = len(session.host.discovery.offered())
    fields = {
        "state": "ok" if size else "fail",
        "slots_assigned": SLOTS if size else 0,
        "slots_ok": SLOTS if size else 0,
        "slots_pfail": 0,
        "slots_fail": 0,
        "known_nodes": len(node.topology.members),
        "size": size,
        "current_epoch": node.topology.next_number - 1,
        "my_epoch": node.number,
    }
    return Text("".join(f"cluster_{name}:{value}\r\n" for name, value in fields.items()))


@command("CLUSTER MYID", 2)
def myid(session: Session, _: list[bytes]) -> Reply:
    """Return the id of the node that was asked."""
    return session.host.discovery.id_of(session.host.node.number)


@command("CLUSTER KEYSLOT", 3, differences="The slot does not determine which nodes store the key.")
def keyslot(_: Session, arguments: list[bytes]) -> Reply:
    """Return the slot of a key, or of its hash tag."""
    key = arguments[2]
    tag, closing, _rest = key.partition(b"{")[2].partition(b"}")
    return crc_hqx(tag if tag and closing else key, 0) % SLOTS


@command("READONLY", 1, differences="It has no effect, because every node serves every key.")
@command("READWRITE", 1, differences="It has no effect, because every node serves every key.")
@command("ASKING", 1, differences="It has no effect, because every node serves every key.")
def accept(_: Session, __: list[bytes]) -> Reply:
    """Return OK."""
    return OK


def _ranges(offered: list[Endpoint]) -> dict[Endpoint, tuple[int, int]]:
    """Return the first and the last slot of each node."""
    count = len(offered)
    return {
        node: (place * SLOTS // count, (place + 1) * SLOTS // count - 1)
        for place, node in enumerate(offered)
    }
