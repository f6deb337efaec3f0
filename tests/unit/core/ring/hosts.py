"""Builds clusters whose nodes run on several hosts."""

from __future__ import annotations

from kvnode.core.ring.racks import NO_RACK
from kvnode.runtime.settings import config


def settings(nodes, extra=""):
    """Parse nodes such as "a a/x b@eu": each has a host, and perhaps a rack and a region."""
    tables = []
    for number, node in enumerate(nodes.split(), 1):
        place, _, region = node.partition("@")
        host, _, rack = place.partition("/")
        tables.append(
            f'[[node]]\nid = "n{number}"\naddress = "{host}:{7000 + number}"\n'
            f'rack = "{rack or NO_RACK}"\nregion = "{region or "default"}"\n'
        )
    return config.parse("".join(tables) + extra)


def cluster(nodes, extra="", *, is_new=True):
    return config.initial_topology(settings(nodes, extra), bytes(16), host_racks=is_new)


def racks(topology):
    return " ".join(member.rack for member in topology.members)
