"""Validates and writes cluster.toml, which holds a cluster's initial topology and its limits.

Invariants:
- `load` reads the output of `render` back as an equal configuration.
- The keyspace `default` always exists.
- r and w never exceed n, and n never exceeds the number of nodes.
- The limits are consistent with each other.

kvnode.runtime.settings.keys defines the settings, and kvnode.runtime.settings.toml parses them.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from textwrap import wrap
from typing import Any, Final, NamedTuple

from kvnode.core.constants import NODES_MAX, RECORD_BYTES_MAX
from kvnode.core.ring.features import CURRENT_LEVEL
from kvnode.core.ring.keyspaces.region_settings import fixed_numbers, keyspace_fault, numbers_fault
from kvnode.core.ring.racks import NO_RACK, with_default_racks
from kvnode.core.ring.topology import (
    DEFAULT_REGION,
    Consistency,
    Durability,
    Evict,
    Keyspace,
    Member,
    NodeId,
    Region,
    Resolve,
    Topology,
)
from kvnode.core.settings import Limits
from kvnode.runtime.settings import toml
from kvnode.runtime.settings.keys import (
    ANY_REGION,
    CLUSTER,
    KEYSPACE,
    KEYSPACE_NAME,
    LIMITS,
    NODE,
    RATIOS,
    REGION,
)
from kvnode.runtime.settings.regions import read_regions
from kvnode.runtime.settings.toml import HTTP_PORT_OFFSET, ConfigError, Setting, Source
from kvproto.policy.notification_flags import (
    EXPIRIES_FEED_S,
    announces_expiries,
    normalized_flags,
)
from kvproto.text.address import read_address
from kvproto.text.sizes import parse_size

__all__ = [
    "ClusterConfig",
    "ConfigError",
    "NodeConfig",
    "default_config",
    "initial_topology",
    "load",
    "new_node",
    "own_place",
    "parse",
    "render",
    "render_defaults",
    "settings_now",
]

_HEADING = (
    "# Cluster {} as its nodes agreed on it (epoch {}). "
    "Nodes read only [limits], `address` and `data` here.\n"
)
_HEADING_EPOCH = re.compile(r"^# Cluster .* agreed on it \(epoch (\d{1,20})\)", re.MULTILINE)
"""Extracts the epoch from the first comment of a generated cluster.toml, also from one that
0.2.0 wrote.
"""

DEFAULT_KEYSPACE: Final = "default"
DEFAULT_PORT: Final = 7_001
DEFAULT_NODES: Final = 5
MEMORY_STORE_BYTES_MIN: Final = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The settings of one [[node]] table."""

    id: str
    address: str
    region: str = DEFAULT_REGION
    rack: str = NO_RACK
    weight: float = 1.0
    data: str | None = None
    """The data directory, relative to the cluster directory. None means the node's id."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterConfig:
    """A validated cluster.toml."""

    name: str
    partitions: int
    nodes: tuple[NodeConfig, ...]
    """The nodes in file order, which determines their numeric ids."""
    keyspaces: tuple[Keyspace, ...]
    """The keyspaces: `default` first, then the others in file order."""
    limits: Limits
    regions: tuple[Region, ...] = ()
    """The declared regions in file order."""
    certs: str | None = None
    """The certificate directory, relative to the cluster directory. None disables TLS."""
    warnings: tuple[str, ...] = field(default=(), compare=False)
    """One line for each setting that is valid but may be unintended."""
    epoch: int = field(default=0, compare=False)
    """For a file that a command generated from a running cluster, the epoch that it describes.

    It is 0 for a file that a person wrote. The epoch is stored in the comment that heads a
    generated file, because nodes of earlier releases reject unknown keys.
    """


def load(path: Path) -> ClusterConfig:
    """Read and validate a configuration file.

    Raises:
        ConfigError: The file is unreadable or invalid. The message gives the file, line and reason.
    """
    return _checked(Source.read(path))


class Members(NamedTuple):
    """The part of cluster.toml that is needed to find the running nodes."""

    name: str
    nodes: tuple[NodeConfig, ...]
    certs: str | None


def load_members(path: Path) -> Members:
    """Return the cluster's name and nodes, ignoring errors in the keyspaces and limits.

    Raises:
        ConfigError: The file is unreadable, or its [cluster] or [[node]] tables are invalid.
    """
    source = Source.read(path)
    cluster = _cluster(source)
    return Members(cluster["name"], _nodes(source), cluster["certs"])


def parse(text: str, file: str = "cluster.toml") -> ClusterConfig:
    """Parse and validate the text of a configuration file.

    Raises:
        ConfigError: The text is invalid.
    """
    return _checked(Source.parse(text, file))


def default_config(
    nodes: int = DEFAULT_NODES, base_port: int = DEFAULT_PORT, name: str = "kvnode"
) -> ClusterConfig:
    """Return the configuration of a local cluster with `nodes` nodes on consecutive ports.

    Raises:
        ConfigError: The number of nodes, the port or the name is invalid.
    """
    if not 1 <= nodes <= NODES_MAX:
        raise ConfigError(f"the number of nodes must be from 1 to {NODES_MAX}, not {nodes}")
    highest = toml.PORT_MAX - nodes + 1
    if not 1 <= base_port <= highest:
        raise ConfigError(
            f"the first port of {nodes} nodes must be from 1 to {highest}, not {base_port}"
        )
    blocks = (
        f'[[node]]\nid = "n{i + 1}"\naddress = "127.0.0.1:{base_port + i}"\n' for i in range(nodes)
    )
    return parse(f"[cluster]\nname = {_quoted(name)}\n" + "".join(blocks), "default configuration")


def new_node(config: ClusterConfig, node_id: str, address: str) -> NodeConfig:
    """Return the entry of a node that gets its region from the change that adds it."""
    region = ANY_REGION if config.regions else DEFAULT_REGION
    return NodeConfig(id=node_id, address=address, region=region)


def own_place(config: ClusterConfig, node_id: str) -> tuple[str, str]:
    """Return the region and the rack that the file gives a node, each "" if it leaves it open."""
    (node,) = [each for each in config.nodes if each.id == node_id]
    region = node.region if config.regions and node.region != ANY_REGION else ""
    return region, "" if node.rack == NO_RACK else node.rack


def _members(nodes: Sequence[NodeConfig]) -> list[Member]:
    return [
        Member(
            id=NodeId(node.id),
            number=number,
            address=node.address,
            region=node.region,
            rack=node.rack,
            weight=node.weight,
        )
        for number, node in enumerate(nodes, 1)
    ]


def initial_topology(
    config: ClusterConfig, cluster_id: bytes, *, host_racks: bool = False
) -> Topology:
    """Return the initial topology. Nodes are numbered from 1 in file order.

    `cluster_id` and `host_racks` are from cluster.key.
    """
    first = config.regions[0].name if config.regions else DEFAULT_REGION
    nodes = [
        dataclasses.replace(node, region=first) if node.region == ANY_REGION else node
        for node in config.nodes
    ]
    return Topology.initial(
        cluster_id=cluster_id,
        name=config.name,
        partitions=config.partitions,
        members=with_default_racks(_members(nodes)) if host_racks else _members(nodes),
        regions=config.regions,
        keyspaces=config.keyspaces,
        founding_level=CURRENT_LEVEL,
    )


def settings_now(topology: Topology, before: ClusterConfig | None = None) -> ClusterConfig:
    """Return a configuration that describes the cluster's current topology.

    The limits, certificates and data directories are not in a topology, and come from `before`.
    """
    folders = {node.id: node.data for node in before.nodes} if before else {}
    owning = sum(member.owns for member in topology.members)
    regions = _fitting_regions(topology)
    return ClusterConfig(
        name=topology.name,
        partitions=topology.partitions,
        nodes=tuple(
            NodeConfig(
                id=member.id,
                address=member.address,
                region=member.region,
                rack=member.rack,
                weight=member.weight,
                data=folders.get(member.id),
            )
            for member in topology.members
            if not regions or any(region.name == member.region for region in regions)
        ),
        regions=regions,
        keyspaces=tuple(_fitting(keyspace, owning, regions) for keyspace in topology.keyspaces),
        limits=before.limits if before else Limits(),
        certs=before.certs if before else None,
        epoch=topology.epoch,
    )


def _fitting_regions(topology: Topology) -> tuple[Region, ...]:
    """Cap each region's replicas at its number of nodes, and omit a region that has none left."""
    nodes = Counter(member.region for member in topology.members if member.weight > 0)
    return tuple(
        Region(name, min(replicas, nodes[name]))
        for name, replicas, _ in topology.regions
        if nodes[name]
    )


def _fitting(keyspace: Keyspace, owning: int, regions: Sequence[Region]) -> Keyspace:
    """Cap n, r and w at the number of nodes, which may be below n after a disaster recovery."""
    n = min(keyspace.n, owning)
    r, w = min(keyspace.r, n), min(keyspace.w, n)
    if fixed := fixed_numbers(regions):
        n, r, w = fixed["n"], fixed["r"], fixed["w"]
    home = keyspace.home if any(region.name == keyspace.home for region in regions) else ""
    return dataclasses.replace(keyspace, n=n, r=r, w=w, home=home, generation=0, feed_since=0)


# --- reading --------------------------------------------------------------------------------------


def _checked(source: Source) -> ClusterConfig:
    tables = ("cluster", "region", "node", "keyspace", "limits")
    source.refuse_unknown(source.data, tables, path=(), label="top level")
    cluster = _cluster(source)
    nodes = _nodes(source)
    owning = sum(node.weight > 0 for node in nodes)
    if not owning:
        raise source.error(
            "every node has weight 0; at least one node must store data", ("node", 0)
        )
    regions = read_regions(source, _members(nodes))
    keyspaces = _keyspaces(source, owning, regions)
    limits = _limits(source)
    _refuse_large_values(source, limits, max(keyspace.n for keyspace in keyspaces))
    heading = _HEADING_EPOCH.search(source.text)
    return ClusterConfig(
        name=cluster["name"],
        partitions=cluster["partitions"],
        nodes=nodes,
        keyspaces=keyspaces,
        limits=limits,
        regions=regions,
        certs=cluster["certs"],
        warnings=tuple(_warnings(keyspaces)),
        epoch=int(heading[1]) if heading else 0,
    )


def _cluster(source: Source) -> dict[str, Any]:
    table = source.data.get("cluster", {})
    return source.settings(table, CLUSTER, path=("cluster",), label="[cluster]")


def _nodes(source: Source) -> tuple[NodeConfig, ...]:
    tables = source.data.get("node", [])
    if not isinstance(tables, list):
        raise source.error(
            "node must be an array of tables: write [[node]] once for each node", ("node",)
        )
    if not 1 <= len(tables) <= NODES_MAX:
        raise source.error(f"a cluster needs 1 to {NODES_MAX} [[node]] tables, not {len(tables)}")
    nodes = tuple(_node(source, table, at) for at, table in enumerate(tables))
    _refuse_duplicates(source, "id", [node.id for node in nodes])
    _refuse_duplicates(source, "address", [node.address.lower() for node in nodes])
    _refuse_taken_ports(source, nodes)
    return nodes


def _node(source: Source, table: object, at: int) -> NodeConfig:
    found = source.settings(table, NODE, path=("node", at), label=_node_label(table, at))
    return NodeConfig(**found | {"address": read_address(found["address"])})


def _node_label(table: object, at: int) -> str:
    """Return the label of a node in error messages: its id if valid, or else its position."""
    given = table.get("id") if isinstance(table, dict) else None
    return f"node {given}" if toml.NODE_ID.allows(given) else f"node {at + 1} of the list"


def _refuse_duplicates(source: Source, key: str, values: Iterable[str]) -> None:
    first: dict[str, int] = {}
    for at, value in enumerate(values):
        earlier = first.setdefault(value, at)
        if earlier != at:
            line = source.line(("node", earlier), key)
            where = f"on line {line}" if line else f"at node {earlier + 1} of the list"
            text = f'two nodes have the {key} "{value}": here and {where}'
            raise source.error(text, ("node", at), key)


def _refuse_taken_ports(source: Source, nodes: Sequence[NodeConfig]) -> None:
    """Raise ConfigError if one node's HTTP port is another node's main port.

    Only loopback addresses are checked, because other nodes may share a host name but not a
    machine.
    """
    taken = {node.address.lower(): node.id for node in nodes}
    for at, node in enumerate(nodes):
        host, _, port = node.address.lower().rpartition(":")
        if not toml.is_loopback(host):
            continue
        other = taken.get(f"{host}:{int(port) + HTTP_PORT_OFFSET}")
        if other is not None:
            text = (
                f"node {node.id} serves metrics on port {int(port) + HTTP_PORT_OFFSET} (its "
                f"port plus {HTTP_PORT_OFFSET:,}), which node {other} already uses"
            )
            raise source.error(text, ("node", at), "address")


def _keyspaces(source: Source, nodes: int, regions: Sequence[Region]) -> tuple[Keyspace, ...]:
    tables = source.data.get("keyspace", {})
    named = isinstance(tables, dict) and all(isinstance(t, dict) for t in tables.values())
    if not named:
        raise source.error("a keyspace table needs a name: write [keyspace.NAME]", ("keyspace",))
    tables = {DEFAULT_KEYSPACE: {}} | tables
    return tuple(_keyspace(source, name, table, nodes, regions) for name, table in tables.items())


def _keyspace(
    source: Source, name: str, table: Mapping[str, Any], nodes: int, regions: Sequence[Region]
) -> Keyspace:
    path, label = ("keyspace", name), f"keyspace {name}"
    if not KEYSPACE_NAME.allows(name):
        text = f"a keyspace name must be {KEYSPACE_NAME.words}, not {toml.shown(name)}"
        raise source.error(text, path)
    found = source.settings(table, KEYSPACE, path=path, label=label)
    if fault := numbers_fault(name, table, regions):
        raise source.error(fault.text, path, fault.key)
    n = found["n"] = table.get("n", sum(region.replicas for region in regions) or min(3, nodes))
    if n > nodes:
        idle = " (not counting nodes of weight 0)" if nodes < len(source.data["node"]) else ""
        text = f"{label}: n is {n}, more than the number of nodes, {nodes}{idle}"
        raise source.error(text, path, "n")
    for key in ("r", "w"):
        found[key] = table.get(key, n // 2 + 1)
        if found[key] > n:
            raise source.error(f"{label}: {key} is {found[key]}, more than its n, {n}", path, key)
    flags = found["notify_keyspace_events"] = normalized_flags(found["notify_keyspace_events"])
    found["feed_s"] = found.pop("feed") or (EXPIRIES_FEED_S if announces_expiries(flags) else 0)
    found["ttl_s"] = found.pop("ttl")
    found["resolve"] = Resolve(found["resolve"])
    found["durability"] = Durability(found["durability"])
    found["max_bytes"] = parse_size(found["max_bytes"])
    found["evict"] = Evict(found["evict"])
    found["consistency"] = Consistency(found["consistency"])
    found["home"] = found["home"] or ""
    keyspace = Keyspace(name=name, **found)
    if fault := keyspace_fault(keyspace, regions):
        raise source.error(fault.text, path, fault.key)
    return keyspace


def _limits(source: Source) -> Limits:
    given, path = source.data.get("limits", {}), ("limits",)
    limits = source.settings(given, LIMITS, path=path, label="[limits]")
    for larger, times, smaller, otherwise in RATIOS:
        if limits[larger] < times * limits[smaller]:
            rule = f"{times} times {smaller}" if times > 1 else smaller
            text = (
                f"[limits]: {larger} is {limits[larger]}, and must be at least "
                f"{times * limits[smaller]} ({rule}): {otherwise}"
            )
            raise source.error(text, path, larger if larger in given else smaller)
    if 0 < (memory := limits["memory_store_bytes"]) < MEMORY_STORE_BYTES_MIN:
        text = f"memory_store_bytes is {memory}, and must be 0 or at least {MEMORY_STORE_BYTES_MIN}"
        raise source.error(f"[limits]: {text}", path, "memory_store_bytes")
    return Limits(**limits)


def _refuse_large_values(source: Source, limits: Limits, n: int) -> None:
    """Raise ConfigError if a record could not hold every attempt of a put of the largest value.

    A retried put may be stored once for each replica that coordinated it.
    """
    most = RECORD_BYTES_MAX // (n + 1)
    if limits.value_bytes > most:
        text = (
            f"[limits]: value_bytes is {limits.value_bytes}, but must be at most {most} when "
            f"n is {n}, so that a record can hold every retry of a put"
        )
        raise source.error(text, ("limits",), "value_bytes")


def _warnings(keyspaces: Iterable[Keyspace]) -> Iterator[str]:
    for each in keyspaces:
        if each.r + each.w <= each.n:
            yield (
                f"keyspace {each.name}: r + w is {each.r + each.w}, not more than n, {each.n}: "
                "a read may miss the newest acknowledged write"
            )


# --- writing --------------------------------------------------------------------------------------


def render(config: ClusterConfig) -> str:
    """Return a configuration as cluster.toml text. Limits at their defaults are omitted."""
    blocks = [
        _block("[cluster]", {setting.key: getattr(config, setting.key) for setting in CLUSTER}),
        *[_block(f"[region.{_bare(r.name)}]", {"replicas": r.replicas}) for r in config.regions],
        *[_block("[[node]]", _node_values(node)) for node in config.nodes],
        *[_block(f"[keyspace.{_bare(k.name)}]", _keyspace_values(k)) for k in config.keyspaces],
    ]
    usual, limits = dataclasses.asdict(Limits()), dataclasses.asdict(config.limits)
    changed = {key: value for key, value in limits.items() if value != usual[key]}
    heading = _HEADING.format(config.name, config.epoch) if config.epoch else ""
    return heading + "\n".join([*blocks, _block("[limits]", changed)] if changed else blocks)


def _node_values(node: NodeConfig) -> dict[str, object]:
    region = None if node.region == DEFAULT_REGION else node.region
    return dataclasses.asdict(node) | {"region": region}


def _keyspace_values(keyspace: Keyspace) -> dict[str, object]:
    values = dataclasses.asdict(keyspace) | {"ttl": keyspace.ttl_s}
    # The defaults of these settings are omitted, to keep the file short.
    values["feed"] = keyspace.feed_s or None
    values["notify_keyspace_events"] = keyspace.notify_keyspace_events or None
    values["max_bytes"] = keyspace.max_bytes or None
    values["evict"] = None if keyspace.evict is Evict.NONE else keyspace.evict
    values["home"] = keyspace.home or None
    if keyspace.consistency is Consistency.GLOBAL:
        values["consistency"] = None
    if keyspace.isolate_commands:
        values["isolate_commands"] = None
    return {setting.key: values[setting.key] for setting in KEYSPACE}


def _block(header: str, values: Mapping[str, object]) -> str:
    lines = [f"{key} = {_quoted(value)}" for key, value in values.items() if value is not None]
    return "\n".join([header, *lines, ""])


def _quoted(value: object) -> str:
    # JSON strings, numbers and booleans are also valid TOML.
    return json.dumps(value, ensure_ascii=False)


def _bare(name: str) -> str:
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _quoted(name)


def render_defaults() -> str:
    """Return a valid cluster.toml with the required keys set and all others commented out.

    Each key is preceded by its description, range, unit and default.
    """
    config = default_config()
    lines = [
        "# All settings of cluster.toml. A line of the form #key = value shows the default.",
        *_described("[cluster]", CLUSTER),
        *_described("# [region.NAME] declares a region, and has the key `replicas`.", REGION),
        *_described("[[node]]", NODE, dataclasses.asdict(config.nodes[0])),
    ]
    for node in config.nodes[1:]:
        lines += ["", "[[node]]", f"id = {_quoted(node.id)}", f"address = {_quoted(node.address)}"]
    lines += _described("[keyspace.default]", KEYSPACE)
    lines += _described("[limits]", LIMITS)
    return "\n".join(lines) + "\n"


def _described(
    header: str, allowed: Iterable[Setting], values: Mapping[str, object] | None = None
) -> Iterator[str]:
    yield from ("", header)
    for each in allowed:
        yield from (f"# {line}" for line in wrap(each.doc, 98, break_on_hyphens=False))
        unit = f" Unit: {each.unit}." if each.unit else ""
        fact = f"Must be {each.kind.words}.{unit} Default: {_default(each)}."
        yield from (f"# {line}" for line in wrap(fact, 98, break_on_hyphens=False))
        if each.default is toml.REQUIRED:
            yield f"{each.key} = {_quoted((values or {})[each.key])}"
        elif each.default is not None:
            yield f"#{each.key} = {_quoted(each.default)}"


def _default(setting: Setting) -> str:
    if setting.default in (toml.REQUIRED, None):
        return "none (required)" if setting.default else setting.derived_default or "none"
    return _quoted(setting.default)
