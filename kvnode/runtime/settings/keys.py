"""Defines the keys of cluster.toml, each with its allowed values, unit, default and description.

Every key is defined either here or as a field of `Limits`, and every default is a valid value.
kvnode.runtime.settings.config checks the rules between keys, except the ratios between limits.
"""

from __future__ import annotations

import dataclasses
from typing import Any, Final, NamedTuple

from kvnode.core.constants import KEYSPACE_NAME_BYTES_MAX
from kvnode.core.ring.racks import NO_RACK
from kvnode.core.ring.topology import DEFAULT_REGION, Consistency, Durability, Evict, Resolve
from kvnode.core.settings import Limits
from kvnode.runtime.settings import toml
from kvnode.runtime.settings.toml import Setting
from kvproto.policy.notification_flags import EXPIRIES_FEED_S, FLAGS
from kvproto.text.sizes import is_size

PARTITIONS_MAX: Final = 65_536
REPLICAS_MAX: Final = 32
TTL_S_MAX: Final = 10 * 365 * 86_400

KEYSPACE_NAME: Final = toml.name(KEYSPACE_NAME_BYTES_MAX)
REGION_NAME: Final = toml.NODE_ID
ANY_REGION: Final = "*"
"""The region of a new node that leaves the choice to the change that adds it."""

CLUSTER: Final = (
    Setting(key="name", kind=KEYSPACE_NAME, default="kvnode", doc="The name of the cluster."),
    Setting(
        key="partitions",
        kind=toml.power_of_two(PARTITIONS_MAX),
        default=256,
        unit="partitions",
        doc="The number of equal slices of the hash space. It cannot change after bootstrap. "
        "For an even load, use at least four per node, or 20 if the nodes' weights differ. "
        "More partitions make rebalancing finer but add overhead on every node.",
    ),
    Setting(
        key="certs",
        kind=toml.name(toml.TEXT_BYTES_MAX),
        default=None,
        doc="The certificate directory created by `kvnode certs`, relative to this file or to "
        "`~`. If set, every port uses TLS and every caller must authenticate.",
    ),
)
REGION: Final = (
    Setting(
        key="replicas",
        kind=toml.whole(1, REPLICAS_MAX),
        default=None,
        derived_default="3, or the number of the region's nodes if that is less",
        unit="replicas",
        doc="The replicas of every key in this region. With several regions, every keyspace's n "
        "is the sum of their replicas, and its r and w are a majority of n. With one region, "
        "this is the default n of the keyspaces in this file.",
    ),
)
NODE: Final = (
    Setting(
        key="id",
        kind=toml.NODE_ID,
        doc="The node's permanent name, which stays the same if its address changes.",
    ),
    Setting(
        key="address",
        kind=toml.ADDRESS,
        doc="The host:port for clients and peers. Put an IPv6 host in brackets. Metrics and "
        f"health checks are served on this port plus {toml.HTTP_PORT_OFFSET}.",
    ),
    Setting(
        key="region",
        kind=toml.Kind(
            f'{REGION_NAME.words}, or "{ANY_REGION}"',
            lambda value: value == ANY_REGION or REGION_NAME.allows(value),
        ),
        default=DEFAULT_REGION,
        doc="The node's region, which a [region.NAME] table declares. It never changes. Racks "
        f'are counted within a region. With "{ANY_REGION}", the command that adds the node chooses '
        "its region, and an initial node is in the first region.",
    ),
    Setting(
        key="rack",
        kind=KEYSPACE_NAME,
        default=NO_RACK,
        doc="The node's failure domain. The replicas of a key are spread over as many racks "
        f'as possible. "{NO_RACK}" leaves it open: in a cluster that is created on several hosts, '
        "the rack is then the host in `address`, or the rack of the other nodes on that host.",
    ),
    Setting(
        key="weight",
        kind=toml.number(0, 1000),
        default=1.0,
        doc="The node's relative share of the partitions: twice the weight means twice the "
        "data. A node of weight 0 owns no partitions, but serves as a fallback node.",
    ),
    Setting(
        key="data",
        kind=toml.name(toml.TEXT_BYTES_MAX),
        default=None,
        derived_default="the node's id",
        doc="The node's data directory, relative to the cluster directory or to `~`.",
    ),
)
KEYSPACE: Final = (
    Setting(
        key="n",
        kind=toml.whole(1, REPLICAS_MAX),
        default=3,
        unit="replicas",
        doc="The replication factor. More replicas tolerate more failures and use more "
        "resources. Defaults to 3, or to the number of nodes if that is less.",
    ),
    Setting(
        key="r",
        kind=toml.whole(1, REPLICAS_MAX),
        default=2,
        unit="replicas",
        doc="Replicas that must answer a read. With r + w > n and sloppy = false, reads see "
        "every acknowledged write. Defaults to a majority of n.",
    ),
    Setting(
        key="w",
        kind=toml.whole(1, REPLICAS_MAX),
        default=2,
        unit="replicas",
        doc="Replicas that must store a write durably before it is acknowledged. Defaults to "
        "a majority of n.",
    ),
    Setting(
        key="consistency",
        kind=toml.one_of(Consistency),
        default="global",
        doc='The replicas that a request waits for if there are several regions. "local" is a '
        'majority in the region of the request, "global" a majority of all replicas, and "each" '
        'a majority in every region. "local" requires resolve = "newest" or "siblings".',
    ),
    Setting(
        key="home",
        kind=REGION_NAME,
        default=None,
        derived_default="the first region",
        doc="The region in which conditional calls are proposed.",
    ),
    Setting(
        key="sloppy",
        kind=toml.TRUE_OR_FALSE,
        default=True,
        doc="Whether a fallback node may take the place of an unreachable replica (sloppy "
        "quorum). If false, reads and writes fail as unavailable when too few replicas "
        "are reachable.",
    ),
    Setting(
        key="resolve",
        kind=toml.one_of(Resolve),
        default="majority",
        doc='How concurrent versions are resolved. "majority" picks the version that most '
        'replicas hold, "newest" picks the latest timestamp, and "siblings" returns all '
        "versions to the client.",
    ),
    Setting(
        key="ttl",
        kind=toml.whole(1, TTL_S_MAX),
        default=None,
        unit="seconds",
        doc="The default TTL for values written without one. If unset, such values never expire.",
    ),
    Setting(
        key="durability",
        kind=toml.one_of(Durability),
        default="fsync",
        doc='With "fsync", an acknowledged write is on disk at w replicas. With "periodic", '
        "it is in their logs and is synced shortly afterwards, which is faster but can "
        "lose the write in a power failure.",
    ),
    Setting(
        key="isolate_commands",
        kind=toml.TRUE_OR_FALSE,
        default=True,
        doc="Whether concurrent Redis commands on the same keys are isolated from each other. If "
        "false, they are faster but can interleave.",
    ),
    Setting(
        key="feed",
        kind=toml.whole(0, TTL_S_MAX),
        default=0,
        unit="seconds",
        doc="How long the change feed retains changes. 0 turns the feed off.",
    ),
    Setting(
        key="notify_keyspace_events",
        kind=toml.Kind(
            f'any of the characters "{FLAGS}"',
            lambda value: isinstance(value, str) and set(value).issubset(FLAGS),
        ),
        default="",
        doc="The flags that select Redis's keyspace notifications. If they include expiries, a "
        f"`feed` of 0 becomes {EXPIRIES_FEED_S}.",
    ),
    Setting(
        key="max_bytes",
        kind=toml.Kind('a number of bytes, or a size such as "5MB"', is_size),
        default=0,
        doc="The approximate limit on the live keys and values that each node holds. 0 means no "
        "limit.",
    ),
    Setting(
        key="evict",
        kind=toml.one_of(Evict),
        default="none",
        doc='What happens at `max_bytes`. "none" refuses further writes, and "lru" deletes the '
        "least recently used keys.",
    ),
)


def _limit_setting(each: dataclasses.Field[Any]) -> Setting:
    if choices := each.metadata.get("choices"):
        doc = each.metadata["doc"]
        return Setting(key=each.name, kind=toml.one_of(choices), default=each.default, doc=doc)
    low, high = each.metadata["low"], each.metadata["high"]
    is_whole = each.type in {"int", int}
    number = toml.whole(low, high) if is_whole else toml.number(low, high)
    return Setting(
        key=each.name,
        kind=toml.TRUE_OR_FALSE if isinstance(each.default, bool) else number,
        default=each.default,
        unit=each.metadata["unit"],
        doc=each.metadata["doc"],
    )


LIMITS: Final = tuple(_limit_setting(each) for each in dataclasses.fields(Limits))


class Ratio(NamedTuple):
    """A rule that the limit `larger` must be at least `times` times the limit `smaller`."""

    larger: str
    times: int
    smaller: str
    otherwise: str


RATIOS: Final = (
    Ratio(
        "outbox_bytes",
        4,
        "value_bytes",
        "otherwise writes of large values would overflow peer connections",
    ),
    Ratio(
        "outbox_bytes", 2, "frame_bytes", "otherwise full frames would overflow peer connections"
    ),
    Ratio(
        "client_bytes", 2, "value_bytes", "otherwise the largest values would always be rejected"
    ),
    Ratio("silence_ms", 2, "heartbeat_ms", "otherwise idle peers would be considered unreachable"),
    Ratio(
        "failover_ms",
        2,
        "flush_after_ms",
        "otherwise peers that are batching messages would be suspected of failure",
    ),
)
