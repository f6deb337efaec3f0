"""Empties a test cluster, and waits for it to recover from faults.

A flush begins a new generation of a keyspace, which takes the same time for any amount and kind of
data.
"""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from kvclient.testing import node_calls, open_clients
from kvclient.testing.files import KitError
from kvclient.testing.process import NodeProcess
from kvproto import kv_pb2 as pb
from kvproto.process.real_time import monotonic

_POLL_S = 0.02
_DATABASES = {"default", *(f"db{number}" for number in range(1, 16))}
"""The keyspaces that one FLUSHALL empties."""


def empty(nodes: Sequence[NodeProcess]) -> None:
    """Flush every keyspace through the first of the nodes that can, or raise KitError."""
    failures = []
    for node in nodes:
        try:
            topology = _flush(node)
        except KitError as error:
            failures.append(str(error))
        else:
            open_clients.on_emptied(topology)
            return
    raise KitError(f"cannot empty the keyspaces: {'; '.join(failures) or 'no node is running'}")


def _flush(node: NodeProcess) -> pb.Topology:
    """Flush every keyspace through one node, and return the resulting topology."""
    # After a change of its own, the node knows all keyspaces, even one that was only just created.
    node_calls.run_commands(node, [["FLUSHALL"]])
    topology = node_calls.newest_topology([node])
    others = [each.name for each in topology.keyspaces if each.name not in _DATABASES]
    if not others:
        return topology

    def flush(name: str) -> None:
        if re.fullmatch(r"0|-?[1-9][0-9]*", name):
            raise KitError(f"keyspace {name} has a name that SELECT would read as a number")
        node_calls.run_commands(node, [["SELECT", name], ["FLUSHDB"]])

    with ThreadPoolExecutor() as threads:  # The flushes share the wait for the other nodes.
        list(threads.map(flush, others))
    return node_calls.newest_topology([node])


def empty_when_healthy(
    nodes: Sequence[NodeProcess], command: Sequence[str], timeout_s: float
) -> None:
    """Empty a cluster whose faults have ended, and wait until every node serves the new state.

    `command` is the command line that runs kvnode.
    """
    deadline = monotonic() + timeout_s

    def retry(step: Callable[[Sequence[NodeProcess]], None]) -> None:
        while True:
            try:
                return step(nodes)
            except KitError as error:
                if monotonic() > deadline:
                    raise KitError(f"the reset failed after {timeout_s:g} s: {error}") from error
            for node in nodes:
                node.refuse_crash()
            _recover_lost_votes(nodes, command)
            time.sleep(_POLL_S)

    retry(_require_healthy)
    retry(empty)
    # A flush does not wait for a node that was reconnecting just then.
    retry(_require_healthy)


def _recover_lost_votes(nodes: Sequence[NodeProcess], command: Sequence[str]) -> None:
    """Run `kvnode recover` if so many disks were wiped that the nodes cannot agree on a flush."""
    statuses = node_calls.statuses(nodes).values()
    if any(each.kind == "lost_vote" for status in statuses for each in status.ailments):
        seeds = ",".join(node.files.address for node in nodes)
        done = subprocess.run(
            [*command, "recover", "--yes", "--seeds", seeds],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise KitError(f"cannot recover from the loss of disks: {done.stderr.strip()}")


def _require_healthy(nodes: Sequence[NodeProcess]) -> None:
    statuses = node_calls.statuses(nodes)
    for name in (node.files.id for node in nodes):
        if (status := statuses.get(name)) is None:
            raise KitError(f"{name} does not respond")
        if why := status.why or status.why_not_ready:
            raise KitError(f"{name} is not ready: {why}")
        if status.state != "up":
            raise KitError(f"{name} is {status.state}")
        if down := [peer.node for peer in status.peers if peer.state != "up"]:
            raise KitError(f"{name} is not connected to {', '.join(down)}")
        if status.epoch < max(each.epoch for each in statuses.values()):
            raise KitError(f"{name} has not applied the latest topology")
