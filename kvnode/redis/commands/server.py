"""The commands that describe the node: TIME, INFO and CONFIG.

They report only values that are true of kvnode, and leave out the fields that it has no value for.
"""

from __future__ import annotations

import os
import platform
import resource
import sys
from collections.abc import Callable, Mapping
from time import monotonic

import kvnode
from kvnode.core.messages.events import ErrorCode
from kvnode.core.ring.rights import Role
from kvnode.core.ring.types import Durability, Evict
from kvnode.redis.cluster.broker import Kind
from kvnode.redis.cluster.keyspaces import DATABASES
from kvnode.redis.commands.connection import REDIS_VERSION
from kvnode.redis.commands.key_estimates import keyspace_section, refresh_estimates
from kvnode.redis.execution.rights import Denied
from kvnode.redis.execution.table import Availability, command
from kvnode.redis.monitoring.slow_log import ENTRIES_MAX, SLOW_US
from kvnode.redis.monitoring.stats import LOOKUPS, UNKNOWN
from kvnode.redis.procedures.steps import Steps, wait
from kvnode.redis.protocol.arguments import syntax_error
from kvnode.redis.protocol.patterns import Pattern
from kvnode.redis.protocol.replies import OK, QUOTED, CommandError, Reply, Text
from kvnode.redis.state.session import Session
from kvnode.runtime.access.audit import note
from kvnode.runtime.admin.keyspace_usage import keyspace_usage
from kvnode.runtime.load import memory_bytes
from kvnode.runtime.sockets import KEEPALIVE_IDLE_S
from kvproto import kv_pb2
from kvproto.policy.notification_flags import FLAGS, normalized_flags
from kvproto.text.formatting import printable

_PATTERNS_BYTES_MAX = 4_096
"""The total length of the patterns of one CONFIG GET, all of which are compiled at once."""
_KEYSPACE_WAIT_S, _DEFAULT_WAIT_S = 3.0, 0.1
"""How long INFO waits for new key counts if it names their section, and if it does not."""
_ALL_SECTIONS = (b"all", b"everything")
_NOT_BY_DEFAULT = ("Commandstats",)


@command("TIME", 1, differences="It reads the node's own clock, which has millisecond precision.")
def time(session: Session, _: list[bytes]) -> Reply:
    """Return the time, as seconds and microseconds."""
    seconds, ms = divmod(session.now_ms(), 1_000)
    return [str(seconds), str(1_000 * ms)]


@command(
    "INFO",
    -1,
    differences="It describes one node, and has only the fields that apply to kvnode. Every node "
    "reports itself as a standalone master without replicas. The section `keyspace` covers the "
    "whole cluster. It is estimated from a sample, and can be some seconds old: DBSIZE is exact. "
    f"Hits and misses count whether these commands found something: {', '.join(sorted(LOOKUPS))}. "
    "`maxmemory`, its policy, `used_memory_dataset` and `evicted_keys` describe the selected "
    "keyspace. If that has no limit, a node in memory reports its own size and limit. "
    "The section `kvnode` is added. In `commandstats`, "
    "times include the wait for replicas.",
)
def info(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Describe the node."""
    wanted = {each.lower() for each in arguments[1:]}
    is_default, is_all = not wanted or b"default" in wanted, not wanted.isdisjoint(_ALL_SECTIONS)
    if b"keyspace" in wanted:
        yield from refresh_estimates(session.host, _KEYSPACE_WAIT_S)
    elif is_default or is_all:
        yield from refresh_estimates(session.host, _DEFAULT_WAIT_S)
    sections = [
        f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in read(session).items())
        for title, read in _SECTIONS.items()
        if is_all
        or title.lower().encode() in wanted
        or (is_default and title not in _NOT_BY_DEFAULT)
    ]
    return Text("\r\n".join(sections))


@command(
    "CONFIG GET",
    -3,
    differences="It has only the parameters that have a counterpart in kvnode, and every user may "
    "read them. `appendfsync`, `maxmemory`, `maxmemory-policy` and `notify-keyspace-events` "
    "describe the selected keyspace.",
)
def config_get(session: Session, arguments: list[bytes]) -> Reply:
    """Return the parameters that match the patterns."""
    if sum(len(each) + 1 for each in arguments[2:]) > _PATTERNS_BYTES_MAX:
        raise CommandError(f"the patterns must be at most {_PATTERNS_BYTES_MAX:,} bytes in all")
    patterns = [Pattern(each.lower()) for each in arguments[2:]]
    return {
        name: str(value)
        for name, value in _parameters(session).items()
        if any(pattern.matches(name.encode()) for pattern in patterns)
    }


def _require_admin(session: Session, _: list[bytes]) -> None:
    if not (user := session.user()).may(Role.ADMIN, session.keyspace):
        raise Denied(user, f"administer keyspace {session.keyspace}")


@command(
    "CONFIG SET",
    -4,
    check=_require_admin,
    availability=Availability.MEMBERS,
    differences="It sets only `notify-keyspace-events`, on all nodes and permanently. The flags "
    "apply to all numbered databases that the user may administer, or to the selected keyspace "
    "alone if that has no number.",
)
def config_set(session: Session, arguments: list[bytes]) -> Steps[Reply]:
    """Choose which keyspace notifications are published."""
    flags, user = _parse_flags(arguments[2:]), session.user()
    scope = DATABASES if session.keyspace in DATABASES else (session.keyspace,)
    names = [
        each.name
        for each in map(session.host.node.topology.keyspace, scope)
        if each and each.notify_keyspace_events != flags and user.may(Role.ADMIN, each.name)
    ]
    if names:
        yield from wait(_set_notifications(session, names, flags))
    return OK


def _parse_flags(pairs: list[bytes]) -> str:
    """Return the notification flags among the parameters of CONFIG SET, and refuse any others."""
    if len(pairs) % 2:
        raise syntax_error()
    for name in pairs[::2]:
        if name.lower() in (b"maxmemory", b"maxmemory-policy"):
            raise CommandError(
                f"CONFIG SET cannot change '{printable(name, QUOTED)}': "
                "use `kvnode keyspace alter` with --max-bytes or --evict"
            )
        if name.lower() != b"notify-keyspace-events":
            raise CommandError(
                f"CONFIG SET cannot change '{printable(name, QUOTED)}': "
                "kvnode's settings are in cluster.toml"
            )
    try:
        return normalized_flags(pairs[-1].decode())
    except ValueError:
        raise CommandError(
            f"CONFIG SET failed: the flags of notify-keyspace-events must be among '{FLAGS}'"
        ) from None


async def _set_notifications(session: Session, names: list[str], flags: str) -> None:
    request, outcome = kv_pb2.ChangeTopologyRequest(), "interrupted"
    for name in names:
        request.changes.add(set_feed=kv_pb2.KeyspaceFeed(name=name, notify_keyspace_events=flags))
    try:
        outcome = f"made, epoch {await session.host.keyspaces.set_notifications(names, flags)}"
    except CommandError as error:
        outcome = str(error)
        raise
    finally:
        note("change", outcome, request)


def _parameters(session: Session) -> Mapping[str, object]:
    limits = session.host.limits
    keyspace = session.host.node.topology.keyspace(session.keyspace)
    is_periodic = keyspace is not None and keyspace.durability is Durability.PERIODIC
    periodic = "everysec" if limits.periodic_sync_ms <= 1_000 else "no"
    return {
        "appendfsync": periodic if is_periodic else "always",
        "appendonly": "no" if limits.memory_store_bytes else "yes",
        "client-query-buffer-limit": limits.client_bytes,
        "cluster-enabled": "no",
        "databases": 16,
        "maxclients": limits.redis_connections,
        "maxmemory": _size_and_limit(session)[1],
        "maxmemory-policy": _eviction_policy(session),
        "notify-keyspace-events": keyspace.notify_keyspace_events if keyspace else "",
        "port" if session.login is None else "tls-port": _port(session),
        "save": "",
        "slowlog-log-slower-than": SLOW_US,
        "slowlog-max-len": ENTRIES_MAX,
        "tcp-keepalive": KEEPALIVE_IDLE_S,
        "timeout": 0,
    }


def _usage(session: Session) -> kv_pb2.KeyspaceUsage:
    node = session.host.node
    keyspace = node.topology.keyspace(session.keyspace)
    return keyspace_usage(node, keyspace) if keyspace else kv_pb2.KeyspaceUsage()


def _size_and_limit(session: Session) -> tuple[int, int]:
    """Return the size of the data, and the size at which puts are refused or evict, or 0 for none.

    Without a limit on the keyspace, a node in memory reports its own.
    """
    usage, limits = _usage(session), session.host.limits
    if usage.max_bytes or not limits.memory_store_bytes:
        return usage.bytes, usage.max_bytes
    used, _ = session.host.node.rebalancer.disk_usage()
    return used, limits.memory_store_bytes - limits.reserve_bytes


def _eviction_policy(session: Session) -> str:
    keyspace = session.host.node.topology.keyspace(session.keyspace)
    evicts = keyspace and keyspace.max_bytes and keyspace.evict is Evict.LRU
    return "allkeys-lru" if evicts else "noeviction"


def _port(session: Session) -> str:
    return session.client.local_address.rpartition(":")[2]


def _server(session: Session) -> Mapping[str, object]:
    uptime_s = int(monotonic() - session.host.started_at)
    return {
        "redis_version": REDIS_VERSION,
        "redis_mode": "standalone",
        "server_name": "kvnode",
        "os": f"{platform.system()} {platform.release()} {platform.machine()}",
        "arch_bits": sys.maxsize.bit_length() + 1,
        "process_id": os.getpid(),
        "run_id": session.host.run_id,
        "tcp_port": _port(session),
        "server_time_usec": 1_000 * session.host.wall_ms(),
        "uptime_in_seconds": uptime_s,
        "uptime_in_days": uptime_s // 86_400,
    }


def _clients(session: Session) -> Mapping[str, object]:
    return {
        "connected_clients": len(session.host.sessions),
        "maxclients": session.host.limits.redis_connections,
        "blocked_clients": session.host.waiters.blocked,
        "tracking_clients": 0,
        "pubsub_clients": session.host.broker.subscriber_count,
    }


def _memory(session: Session) -> Mapping[str, object]:
    used, (size, limit) = memory_bytes(), _size_and_limit(session)
    return {
        "used_memory": used,
        "used_memory_human": f"{used / (1 << 20):.2f}M",
        "used_memory_rss": used,
        **({"used_memory_dataset": size} if limit else {}),
        "number_of_cached_scripts": len(session.host.scripts),
        "maxmemory": limit,
        "maxmemory_policy": _eviction_policy(session),
    }


def _persistence(session: Session) -> Mapping[str, object]:
    is_on_disk = not session.host.limits.memory_store_bytes
    return {"loading": 0, "async_loading": 0, "aof_enabled": int(is_on_disk)}


def _stats(session: Session) -> Mapping[str, object]:
    totals, broker = session.host.totals, session.host.broker
    return {
        "total_connections_received": totals.connections,
        "total_commands_processed": totals.commands,
        "rejected_connections": totals.rejected_connections,
        "total_error_replies": session.host.stats.errors,
        "evicted_keys": _usage(session).evictions,
        "keyspace_hits": session.host.stats.hits,
        "keyspace_misses": session.host.stats.misses,
        "pubsub_channels": len(broker.names(Kind.CHANNEL)),
        "pubsub_patterns": len(broker.names(Kind.PATTERN)),
        "pubsubshard_channels": len(broker.names(Kind.SHARD_CHANNEL)),
    }


def _cpu(_: Session) -> Mapping[str, object]:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return {"used_cpu_sys": f"{usage.ru_stime:.6f}", "used_cpu_user": f"{usage.ru_utime:.6f}"}


def _command_stats(session: Session) -> Mapping[str, object]:
    """Return Redis's fields in Redis's order, because redis_exporter reads them by position."""
    lines = {}
    for name, counts in session.host.stats:
        if name != UNKNOWN and (counts.calls or counts.malformed):
            rejected = counts.rejected + counts.outcomes[ErrorCode.STORAGE_FULL]
            calls = counts.calls - rejected
            lines[f"cmdstat_{name}"] = (
                f"calls={calls},usec={counts.total_us},"
                f"usec_per_call={counts.total_us / max(1, calls):.2f},"
                f"rejected_calls={rejected + counts.malformed},"
                f"failed_calls={calls - counts.outcomes[0]}"
            )
    return lines


def _error_stats(session: Session) -> Mapping[str, object]:
    counts = sorted(session.host.stats.errors_by_code.items())
    return {f"errorstat_{code}": f"count={count}" for code, count in counts}


def _kvnode(session: Session) -> Mapping[str, object]:
    node = session.host.node
    return {
        "kvnode_version": kvnode.__version__,
        "kvnode_epoch": node.topology.epoch,
        "kvnode_members": len(node.topology.members),
        "kvnode_peers_up": len(node.coordinator.reachable),
    }


_SECTIONS: dict[str, Callable[[Session], Mapping[str, object]]] = {
    "Server": _server,
    "Clients": _clients,
    "Memory": _memory,
    "Persistence": _persistence,
    "Stats": _stats,
    "Replication": lambda _: {"role": "master", "connected_slaves": 0},
    "CPU": _cpu,
    "Modules": lambda _: {},
    "Commandstats": _command_stats,
    "Errorstats": _error_stats,
    "Cluster": lambda _: {"cluster_enabled": 0},
    "Keyspace": keyspace_section,
    "Kvnode": _kvnode,
}
