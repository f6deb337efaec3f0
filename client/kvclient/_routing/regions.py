"""A client's options for a cluster with several regions, and the choice of its region."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvclient._routing.router import Topology
from kvclient.errors import InvalidRequest

ANY_REGION = "*"
"""As a client's `region`: that of the first seed whose region serves requests. This is for tools
that take all nodes of a cluster.toml as their seeds.
"""


class RegionOptions(NamedTuple):
    """The validated `region`, `failover` and `consistency` of a client; empty if not given."""

    region: str = ""
    failover: tuple[str, ...] = ()
    consistency: str = ""


NO_REGION_OPTIONS = RegionOptions()


def own_region(options: RegionOptions, topology: Topology, of_seeds: Sequence[str]) -> str:
    """Return the region in which a client runs, given the regions of its seeds.

    The region may have been removed from the cluster if the client has another to fail over to.

    Raises:
        InvalidRequest: The region does not exist, or the seeds do not determine one.
    """
    if options.region == ANY_REGION:
        joined = [each.name for each in topology.regions if each.state == "joined"]
        return next((name for name in (*of_seeds, *joined) if name in joined), of_seeds[0])
    if options.region:
        if {options.region, *options.failover}.isdisjoint(topology.region_names):
            names = ", ".join(topology.region_names)
            raise InvalidRequest(f"region {options.region!r} not found; available: {names}")
        return options.region
    if len(distinct := sorted(set(of_seeds))) > 1:
        raise InvalidRequest(
            f"the seeds are in several regions ({', '.join(distinct)}): pass region= to name the "
            "one in which this client runs"
        )
    return of_seeds[0]
