"""`kvnode fault`, and `kvnode region cut`, `heal` and `delay`: faults in a local cluster.

The faults are those of kvclient.testing. The commands use only signals and the cluster's directory,
and act only on nodes that `kvnode up` or `kvnode start` has started.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from kvclient.testing.files import wipe_folder
from kvclient.testing.process import until
from kvclient.testing.shapes import SHAPES, Groups, flows_cut, groups_of
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.cluster.local import KILL_TIMEOUT_S, LocalCluster
from kvnode.cli.cluster.network import Network
from kvnode.cli.cluster.nodes import send_signal
from kvnode.cli.errors import CommandError, UsageError, nearest
from kvnode.storage.data_directory import is_in_use


def pause(arguments: Arguments) -> int:
    """Suspend nodes."""
    with _running(arguments.data) as cluster:
        for name, one in send_signal(cluster, cluster.known(arguments.ids), signal.SIGSTOP).items():
            until(one.is_suspended, KILL_TIMEOUT_S, f"{name} has not paused")
    return _show_faults(cluster)


def resume(arguments: Arguments) -> int:
    """Resume the given nodes, or all that are paused."""
    with _running(arguments.data) as cluster:
        send_signal(cluster, cluster.known(arguments.ids or cluster.running()), signal.SIGCONT)
    return _show_faults(cluster)


def isolate(arguments: Arguments) -> int:
    """Cut nodes off from all others."""
    with _running(arguments.data) as cluster:
        _network(cluster).isolate(cluster.known(arguments.ids))
    return _show_faults(cluster)


def partition(arguments: Arguments) -> int:
    """Split the network into groups."""
    with _running(arguments.data) as cluster:
        _network(cluster).partition(_groups(cluster, arguments.groups))
    return _show_faults(cluster)


def _groups(cluster: LocalCluster, words: Sequence[str]) -> Groups:
    ids = [*cluster.nodes]
    if len(words) == 1 and (words[0] in SHAPES or not ("," in words[0] or words[0] in ids)):
        try:
            return groups_of(words[0], ids)
        except ValueError as error:
            raise UsageError(str(error)) from error
    groups = [cluster.known(word.split(",")) for word in words]
    if not flows_cut(ids, groups):
        raise UsageError("these groups separate no nodes: name each side, as in n1,n2 n3,n4,n5")
    return groups


def slow(arguments: Arguments) -> int:
    """Delay the traffic between a node and all others."""
    with _running(arguments.data) as cluster:
        (name,) = cluster.known([arguments.id])
        _network(cluster).slow(name, arguments.ms)
    return _show_faults(cluster)


def wipe(arguments: Arguments) -> int:
    """Kill nodes, and delete their data but not their logs."""
    with _running(arguments.data) as cluster:
        names = cluster.known(arguments.ids)
        send_signal(cluster, [name for name in cluster.running() if name in names], signal.SIGKILL)
        for name in names:
            folder = cluster.nodes[name].folder
            # A directory that no node has used may hold other files, after an edit of `data`.
            if is_in_use(folder) is None:
                print(f"{name} has no data in {folder}")
            else:
                wipe_folder(folder)
                print(f"{name} has lost its data")
    _show_stopped(cluster)
    return 0


def heal(arguments: Arguments) -> int:
    """Resume all paused nodes, and undo all network faults."""
    with _running(arguments.data, is_healing=True) as cluster:
        faults = cluster.faults()
        cluster.wake(cluster.nodes)
        cluster.links().heal()
    print(f"healed {terminal.count(len(faults), 'fault')}" if faults else "no fault was in effect")
    _show_stopped(cluster)
    return 0


def _show_faults(cluster: LocalCluster) -> int:
    """Print all faults, because a new one may have replaced an earlier one."""
    print("\n".join(fault.text for fault in cluster.faults()) or "no fault is in effect")
    return 0


def _show_stopped(cluster: LocalCluster) -> None:
    if stopped := [name for name, pid in cluster.pids().items() if pid is None]:
        start = command_line(f"start {' '.join(stopped)}", cluster.directory)
        print(f"`{start}` starts the nodes that are down")


def _network(cluster: LocalCluster) -> Network:
    if len(cluster.nodes) == 1:
        raise CommandError("a network fault needs two nodes or more, and this cluster has one")
    return cluster.links()


@contextmanager
def _running(directory: Path, *, is_healing: bool = False) -> Iterator[LocalCluster]:
    """Lock a running cluster. Except for healing, it must have started all its nodes itself."""
    cluster = LocalCluster.open(directory)
    with cluster.lock(), interrupts.deferred():
        running = cluster.running()
        for node in cluster.nodes.values():
            if not is_healing and node.id not in running and is_in_use(node.folder):
                raise CommandError(
                    f"{node.id} was not started by `kvnode up`, so this cluster accepts no faults"
                )
        if not running:
            raise CommandError(f"no node is running: `{command_line('up', directory)}` starts them")
        yield cluster
        interrupts.set_outcome("the command has taken effect")


# ---- regions ----


def cut_region(arguments: Arguments) -> int:
    """Cut a region off from all others."""
    with _region_links(arguments.data, arguments.name) as links:
        links.cut(arguments.name)
    undo = command_line("region heal", arguments.data)
    print(f"region {arguments.name} is cut off from the other regions: `{undo}` reconnects it")
    return 0


def heal_regions(arguments: Arguments) -> int:
    """Undo the cuts of all regions."""
    with _running(arguments.data, is_healing=True) as cluster:
        healed = cluster.links().heal_regions()
    print(f"reconnected {', '.join(healed)}" if healed else "no region was cut off")
    return 0


def delay_region(arguments: Arguments) -> int:
    """Set the delay between a region and all others."""
    with _region_links(arguments.data, arguments.name) as links:
        links.delay(arguments.ms, arguments.name)
    print(f"the links of region {arguments.name} now take {arguments.ms} ms each way")
    return 0


@contextmanager
def _region_links(directory: Path, name: str) -> Iterator[Network]:
    """Lock a running cluster that has the named region, and provide its links."""
    regions = [region.name for region in LocalCluster.open(directory).settings.regions]
    if len(regions) <= 1:
        raise CommandError(
            f"the cluster in {directory} has only one region: "
            "`kvnode up --regions eu=3,us=3 --data DIR` creates one with two"
        )
    if name not in regions:
        have = ", ".join(regions)
        raise UsageError(f"no region {name!r} in this cluster ({have}){nearest(name, regions)}")
    with _running(directory) as cluster:
        yield cluster.links()
