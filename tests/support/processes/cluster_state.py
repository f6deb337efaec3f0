"""Reads the state of a running cluster: placement, hints, members and reachable peers."""

from __future__ import annotations

import itertools
import json
from collections.abc import Mapping

import kvclient
from kvclient.testing import Cluster
from kvnode.core.keys import encode_key, partition_of_key
from tests.support.processes.nodes import Nodes, until


def owners(db: kvclient.Client, key: bytes, keyspace: str = "default") -> list[str]:
    """Return the ids of a key's replicas, in preference order."""
    topology = db.topology
    names = {member.number: member.id for member in topology.members}
    place = partition_of_key(encode_key(keyspace, key), topology.partition_bits)
    return [names[number] for number in topology.walks[place][:3]]


def keys_of(db: kvclient.Client, *nodes: str, count: int, keyspace: str = "default") -> list[bytes]:
    """Return the first keys that are replicated on all of these nodes."""
    every = (b"k%d" % number for number in itertools.count())
    mine = (key for key in every if {*nodes} <= {*owners(db, key, keyspace)})
    return list(itertools.islice(mine, count))


def pending(db: kvclient.Client, owner: str) -> int:
    """Return the number of hints that all nodes together hold for one replica."""
    ledgers = (kept for kept in db.hints().values() if kept is not None)
    return sum(each.pending for kept in ledgers for each in kept if each.owner == owner)


def are_alone(db: kvclient.Client, *nodes: str) -> bool:
    """Return whether these nodes see each other as up, and no other node.

    An operation that starts earlier may end as uncertain.
    """
    statuses = db.status()
    found = [(node, status) for node in nodes if (status := statuses[node]) is not None]
    return len(found) == len(nodes) and all(
        {peer for peer, state in status.peers.items() if state == "up"} == {*nodes} - {node}
        for node, status in found
    )


def wait_noticed(cluster: Cluster, reached: Mapping[str, frozenset[str]]) -> None:
    """Wait until every node considers its unreachable peers down.

    A peer that is only suspect still gets requests, and a put that waits for it ends as uncertain.
    """
    nodes = set(cluster.ids)
    with cluster.client(session=False) as db:

        def is_noticed() -> bool:
            statuses = db.status(timeout=2.0)
            return all(
                (one := statuses[name]) is not None
                and {peer for peer, state in one.peers.items() if state == "down"} == nodes - whom
                for name, whom in reached.items()
            )

        until(is_noticed, what="noticing the partition")


def members(nodes: Nodes) -> dict[str, str]:
    """Return each member's state. A member can be suspected for a moment, so use `until`."""
    shown = json.loads(nodes.run("status", "--json")[1])
    return {node["id"]: node["state"] for node in shown["nodes"]}
