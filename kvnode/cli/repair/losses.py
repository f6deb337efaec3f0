"""Reports and ends the losses that disk damage has left (kvnode.core.replica.lost_ranges)."""

from __future__ import annotations

import sys
from collections.abc import Collection

from kvclient import Topology
from kvnode.cli import admin_rpc
from kvnode.cli.errors import CommandError
from kvnode.reports import ailments
from kvproto import kv_pb2
from kvproto.text.formatting import listed


def statuses_of(topology: Topology | kv_pb2.Topology) -> list[kv_pb2.Status]:
    """Return the statuses of the members that respond."""
    answers = admin_rpc.call_all(
        (member.address for member in topology.members),
        "GetStatus",
        kv_pb2.GetStatusRequest(),
        kv_pb2.Status.FromString,
        cluster_id=topology.cluster_id,
        skips_down=True,
    )
    return [each for each in answers.values() if not isinstance(each, str)]


def warn_of_losses(topology: Topology, keyspaces: Collection[str]) -> bool:
    """Print a warning if a scan of these keyspaces may lack lost keys. Return whether it may."""
    if losses := losses_of(statuses_of(topology), keyspaces):
        print(f"kvnode: warning: the result may lack {ailments.lost_keys(losses)}", file=sys.stderr)
    return bool(losses)


def require_no_losses(topology: kv_pb2.Topology, partitions: Collection[int]) -> None:
    """Raise CommandError if one of these partitions has a loss."""
    reported = ailments.losses_in(statuses_of(topology))
    losses = {name: lost for name, each in reported.items() if (lost := each & {*partitions})}
    if losses:
        raise CommandError(
            f"a repair cannot bring back the {ailments.lost_keys(losses)}: run `kvnode restore "
            "--missing` with a backup, or accept the loss with `kvnode recover`"
        )


def accept_losses(
    topology: Topology, statuses: list[kv_pb2.Status], names: Collection[str]
) -> None:
    """End the losses of these keyspaces that the statuses report.

    A node that is down learns of that from the other replicas when it returns.

    Raises:
        CommandError: A node has not accepted the loss.
    """
    if not (losses := losses_of(statuses, names)):
        return
    nodes = {each.address: each.node for each in statuses if each.losses}
    request = kv_pb2.AcceptLossRequest(keyspaces=losses)
    answers = admin_rpc.call_all(
        nodes, "AcceptLoss", request, kv_pb2.Status.FromString, cluster_id=topology.cluster_id
    )
    for address, answer in answers.items():
        if isinstance(answer, str):
            raise CommandError(
                f"{nodes[address]} still reports the loss ({answer}): run `kvnode recover` as an "
                "administrator"
            )
    print(f"keys that are still missing from {listed(sorted(losses))} now read as absent")


def losses_of(statuses: list[kv_pb2.Status], keyspaces: Collection[str]) -> dict[str, set[int]]:
    """Return the partitions with a loss, for each of these keyspaces that has one."""
    return {name: each for name, each in ailments.losses_in(statuses).items() if name in keyspaces}
