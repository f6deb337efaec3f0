"""The commands with which a Sentinel client finds a node.

Every node acts as a sentinel that names itself as the primary, and the other members as replicas
and as sentinels. When the node dies, the client asks the next sentinel, which names itself too.
"""

from __future__ import annotations

from kvnode.redis.cluster.discovery import Endpoint, Health
from kvnode.redis.execution.table import command
from kvnode.redis.protocol.replies import NULL_ARRAY, CommandError, Reply, Status
from kvnode.redis.state.session import Session

_FLAGS = {Health.UP: "", Health.SUSPECTED: "s_down,", Health.DOWN: "s_down,disconnected,"}


@command(
    "SENTINEL GET-MASTER-ADDR-BY-NAME",
    3,
    differences="The service name is the cluster's name or `mymaster`. A node that is leaving the "
    "cluster, or whose clock is wrong, names another node. A node that is cut off from the others "
    "returns an error, so that the client asks the next one.",
)
def get_master_addr_by_name(session: Session, arguments: list[bytes]) -> Reply:
    """Return the address of the node that was asked."""
    if arguments[2].decode(errors="replace") not in session.host.discovery.service_names():
        return NULL_ARRAY
    primary = session.host.discovery.choose_primary()
    return [primary.host, str(primary.port)]


@command("SENTINEL MASTER", 3, differences="It chooses the node as GET-MASTER-ADDR-BY-NAME does.")
def master(session: Session, arguments: list[bytes]) -> Reply:
    """Describe the node that was asked as the primary."""
    return _describe_primary(session, _known_name(session, arguments[2]))


@command(
    "SENTINEL MASTERS",
    2,
    differences="It lists the same node twice: under the cluster's name and as `mymaster`.",
)
def masters(session: Session, _: list[bytes]) -> Reply:
    """Describe the node that was asked as the primary of each service name."""
    return [_describe_primary(session, name) for name in session.host.discovery.service_names()]


@command("SENTINEL SLAVES", 3, differences="It is the same as SENTINEL REPLICAS.")
@command(
    "SENTINEL REPLICAS",
    3,
    differences="These nodes accept writes too, and their reads are as current as the primary's. "
    "Members that are down, suspected or leaving have the flag `s_down`.",
)
def replicas(session: Session, arguments: list[bytes]) -> Reply:
    """Describe the other members as replicas."""
    _known_name(session, arguments[2])
    discovery = session.host.discovery
    primary = discovery.choose_primary()
    return [
        _describe(each, f"{each.host}:{each.port}", "slave", is_usable=each.stays)
        | {
            "role-reported": "slave",
            "master-link-down-time": "0",
            "master-link-status": "ok" if each.health is Health.UP else "err",
            "master-host": primary.host,
            "master-port": str(primary.port),
            "slave-priority": "100",
            "slave-repl-offset": "0",
            "replica-announced": "1",
        }
        for each in discovery.members()
        if each.number != primary.number
    ]


@command(
    "SENTINEL SENTINELS",
    3,
    differences="Members that are down or suspected have the flag `s_down`.",
)
def sentinels(session: Session, arguments: list[bytes]) -> Reply:
    """Describe the other members as sentinels."""
    _known_name(session, arguments[2])
    members = session.host.discovery.members()
    return [_describe(each, each.id, "sentinel") for each in members if not each.is_self]


@command("SENTINEL MYID", 2)
def myid(session: Session, _: list[bytes]) -> Reply:
    """Return the id of the node that was asked."""
    return session.host.discovery.id_of(session.host.node.number)


@command(
    "SENTINEL CKQUORUM",
    3,
    differences="No failover is ever needed. It fails only if the node has no node to name.",
)
def ckquorum(session: Session, arguments: list[bytes]) -> Reply:
    """Check that the node can name a primary."""
    _known_name(session, arguments[2])
    offered = session.host.discovery.require_offered("NOQUORUM")
    return Status(f"OK {len(offered)} usable Sentinels")


@command("ROLE", 1, differences="Every node is a primary without replicas, at offset 0.")
def role(_: Session, __: list[bytes]) -> Reply:
    """Return the role `master`."""
    return ["master", 0, []]


def _known_name(session: Session, argument: bytes) -> str:
    name, names = argument.decode(errors="replace"), session.host.discovery.service_names()
    if name not in names:
        raise CommandError(f"No such master with that name; use {' or '.join(names)}")
    return name


def _describe_primary(session: Session, name: str) -> dict[str, str]:
    topology = session.host.node.topology
    others = str(len(topology.members) - 1)
    return _describe(session.host.discovery.choose_primary(), name, "master") | {
        "role-reported": "master",
        "config-epoch": str(topology.epoch),
        "num-slaves": others,
        "num-other-sentinels": others,
        "quorum": "1",
    }


def _describe(node: Endpoint, name: str, kind: str, *, is_usable: bool = True) -> dict[str, str]:
    """Return the fields that primaries, replicas and sentinels share. All values are strings."""
    flags = _FLAGS[node.health] or ("" if is_usable else _FLAGS[Health.SUSPECTED])
    return {
        "name": name,
        "ip": node.host,
        "port": str(node.port),
        "runid": node.id,
        "flags": flags + kind,
    }
