"""`kvnode region cut`, `heal` and `delay`: network faults between a local cluster's regions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvnode.cli import interrupts
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.region_links import RegionLinks
from kvnode.cli.errors import CommandError, UsageError, nearest


def cut(arguments: Arguments) -> int:
    """Cut a region off from all others."""
    with _links(arguments.data, arguments.name) as links:
        links.cut(arguments.name)
    undo = command_line("region heal", arguments.data)
    print(f"region {arguments.name} is cut off from the other regions: `{undo}` reconnects it")
    return 0


def heal(arguments: Arguments) -> int:
    """Undo all cuts."""
    with _links(arguments.data) as links:
        healed = links.heal()
    print(f"reconnected {', '.join(healed)}" if healed else "no region was cut off")
    return 0


def delay(arguments: Arguments) -> int:
    """Set the delay between a region and all others."""
    with _links(arguments.data, arguments.name) as links:
        links.delay(arguments.ms, arguments.name)
    print(f"the links of region {arguments.name} now take {arguments.ms} ms each way")
    return 0


@contextmanager
def _links(directory: Path, *named: str) -> Iterator[RegionLinks]:
    """Lock a running cluster that has the named regions, and provide its links."""
    cluster = LocalCluster.open(directory)
    regions = [region.name for region in cluster.settings.regions]
    for name in named:
        if len(regions) <= 1:
            raise CommandError(
                f"the cluster in {directory} has only one region: "
                "`kvnode up --regions eu=3,us=3 --data DIR` creates one with two"
            )
        if name not in regions:
            have = ", ".join(regions)
            raise UsageError(f"no region {name!r} in this cluster ({have}){nearest(name, regions)}")
    with cluster.lock(), interrupts.deferred():
        if not cluster.running():
            raise CommandError(f"no node is running: `{command_line('up', directory)}` starts them")
        yield cluster.links()
        interrupts.set_outcome("the links were changed")
