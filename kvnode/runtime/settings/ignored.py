"""Finds the settings of a cluster.toml that are not in effect.

After the first topology change, nodes use the topology that they agreed on instead of the file.
An application can cause that change unnoticed, with its first conditional call.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from kvnode.core.ring.racks import is_rack
from kvnode.core.ring.topology import Keyspace, Topology
from kvnode.core.ring.types import KEYSPACE_SETTINGS
from kvnode.runtime.settings.config import ClusterConfig, NodeConfig, settings_now
from kvnode.runtime.settings.keys import ANY_REGION

_SWITCHES = {
    "sloppy": ("--strict", "--sloppy"),
    "isolate_commands": ("--no-isolate-commands", "--isolate-commands"),
}
"""The flags that set a keyspace's Boolean settings to false and to true."""


class IgnoredSetting(NamedTuple):
    """A setting of the file that differs from the cluster's."""

    difference: str
    command: str = ""
    """The arguments of the `kvnode` command that applies the setting, or "" if none can."""

    def warning(self, command_line: str = "") -> str:
        """Return a line for the operator. `command_line` overrides how the command is shown."""
        if not self.command:
            return f"{self.difference}; no command changes this, so correct the file"
        shown = command_line or f"kvnode {self.command}"
        return f"{self.difference}; run `{shown}`, or correct the file"


def ignored_settings(file: ClusterConfig, topology: Topology) -> Iterator[IgnoredSetting]:
    """Yield the settings of a file that differ from the topology.

    A file need not list the nodes, regions and keyspaces that were added later, nor any rack.
    """
    now = settings_now(topology)
    for key in ("name", "partitions"):
        if (wanted := getattr(file, key)) != (actual := getattr(now, key)):
            yield _differs(f"the cluster's {key}", wanted, actual)
    yield from _of_regions(file, now)
    for node in file.nodes:
        if (member := topology.member(node.id)) is None:
            yield _missing_node(node, has_regions=bool(file.regions))
            continue
        if file.regions and node.region not in (ANY_REGION, member.region):
            yield _differs(f"region of node {node.id}", node.region, member.region)
        if node.address != member.address:
            differs = _differs(f"address of node {node.id}", node.address, member.address)
            yield IgnoredSetting(
                f"{differs.difference} (this corrects itself if {node.id} is moving there)",
                shlex.join(["set", node.id, "--address", node.address]),
            )
        for key in ("rack", "weight") if is_rack(node.rack) else ("weight",):
            if (wanted := getattr(node, key)) != (actual := getattr(member, key)):
                command = shlex.join(["set", node.id, f"--{key}", str(wanted)])
                yield _differs(f"{key} of node {node.id}", wanted, actual, command)
    for keyspace in file.keyspaces:
        yield from _of_keyspace(keyspace, file, now, topology)


def _of_regions(file: ClusterConfig, now: ClusterConfig) -> Iterator[IgnoredSetting]:
    replicas = {region.name: region.replicas for region in now.regions}
    for name, wanted, _ in file.regions:
        if name not in replicas:
            command = f"region add {name} --replicas {wanted} --node ID=HOST:PORT"
            yield IgnoredSetting(f"the cluster has no region {name}", command)
        elif wanted != replicas[name] and len(replicas) > 1:  # In one region, keyspaces choose n.
            yield _differs(f"replicas of region {name}", wanted, replicas[name])


def _missing_node(node: NodeConfig, *, has_regions: bool) -> IgnoredSetting:
    words = ["add", node.id, node.address]
    if has_regions:
        words += ["--region", "REGION" if node.region == ANY_REGION else node.region]
    usual = NodeConfig(id=node.id, address=node.address)
    for key in ("rack", "weight"):
        if (wanted := getattr(node, key)) != getattr(usual, key):
            words += [f"--{key}", str(wanted)]
    return IgnoredSetting(f"node {node.id} is not a member", shlex.join(words))


def _of_keyspace(
    wanted: Keyspace, file: ClusterConfig, now: ClusterConfig, topology: Topology
) -> Iterator[IgnoredSetting]:
    name = wanted.name
    actual = next((each for each in now.keyspaces if each.name == name), None)
    if actual is None:
        usual = Keyspace(name=name)
        flags = [word for field in _differing(wanted, usual, now) for word in _flag(wanted, field)]
        command = shlex.join(["keyspace", "create", name, *flags])
        yield IgnoredSetting(f"the cluster has no keyspace {name}", command)
        return
    if actual.other == wanted.numbers:  # The cluster is changing to these values, or from them.
        actual = replace(actual, n=wanted.n, r=wanted.r, w=wanted.w, consistency=wanted.consistency)
    wanted = replace(wanted, home=wanted.home or (file.regions[0].name if file.regions else ""))
    actual = replace(actual, home=topology.home_of(actual) if wanted.home else "")
    for field in _differing(wanted, actual, now):
        command = shlex.join(["keyspace", "alter", name, *_flag(wanted, field)])
        what = f"{_key(field)} of keyspace {name}"
        yield _differs(what, getattr(wanted, field), getattr(actual, field), command)


def _differing(wanted: Keyspace, actual: Keyspace, now: ClusterConfig) -> list[str]:
    """Return the fields that differ. With several regions, n, r and w follow from the regions."""
    derived = ("n", "r", "w") if len(now.regions) > 1 else ()
    return [
        field
        for field in KEYSPACE_SETTINGS
        if field not in derived and getattr(wanted, field) != getattr(actual, field)
    ]


def _key(field: str) -> str:
    """Return the key in cluster.toml of a field of `Keyspace`."""
    return field.removesuffix("_s")


def _flag(keyspace: Keyspace, field: str) -> list[str]:
    """Return the arguments of `kvnode keyspace` that set a field to its value in `keyspace`."""
    value = getattr(keyspace, field)
    if field in _SWITCHES:
        return [_SWITCHES[field][value]]
    return [f"--{_key(field).replace('_', '-')}", str(0 if value is None else value)]


def _differs(what: str, wanted: object, actual: object, command: str = "") -> IgnoredSetting:
    text = f"{what} is {_shown(wanted)} in the file, but {_shown(actual)} is in effect"
    return IgnoredSetting(text, command)


def _shown(value: object) -> str:
    return "none" if value is None else json.dumps(value, ensure_ascii=False)
