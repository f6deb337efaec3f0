"""`kvnode inspect`: prints one key's record from a stopped node's disk.

The store is opened read-only. A running node is refused, because its latest writes may be only in
memory. A corrupt record is reported as damaged, never as missing.
"""

from __future__ import annotations

import sys
from pathlib import Path

from kvnode.cli import terminal
from kvnode.cli.arguments import Arguments, command_line
from kvnode.cli.cluster.local import LocalCluster
from kvnode.cli.cluster.node_files import LocalNode
from kvnode.cli.errors import FAILED, CommandError, UsageError, nearest
from kvnode.core.base.batch import Family
from kvnode.core.keys import StorageKey, encode_key, partition_of_key
from kvnode.core.typed_keys import KeyType
from kvnode.core.versions.dvvset import Context, Record, Version
from kvnode.core.versions.record import DamagedRecord, decode
from kvnode.core.versions.types.counter import COUNTER, CounterState
from kvnode.runtime.peers.topology_installer import TOPOLOGY
from kvnode.runtime.topology_codec import decode_topology
from kvnode.storage.data_directory import MEMORY_STATE, read_identity
from kvnode.storage.engine import open_read_only
from kvnode.storage.port import Reader, ReadFailure
from kvproto import kv_pb2
from kvproto.formats.expiry import stored_expiry


def inspect(arguments: Arguments) -> int:
    """Print a key's record as it is stored on one node's disk."""
    cluster = LocalCluster.open(arguments.data)
    node = _stopped(cluster, arguments.id)
    key, data = _stored(node.folder, arguments.keyspace, arguments.key)
    if data is None:
        print(f"kvnode: key not found on {node.id}'s disk", file=sys.stderr)
        return FAILED
    try:
        record = decode(key, data)
    except DamagedRecord as error:
        raise CommandError(f"the record on {node.id}'s disk is damaged: {error}") from error
    bits = cluster.settings.partitions.bit_length() - 1
    print(f"partition  {partition_of_key(key, bits)}")
    print(f"record     {terminal.count(len(data), 'byte')}")
    _show(record, dict(enumerate(cluster.nodes, 1)))
    return 0


def _stopped(cluster: LocalCluster, name: str) -> LocalNode:
    if name not in cluster.nodes:
        have = ", ".join(cluster.nodes)
        raise UsageError(f"no node {name!r} in this cluster ({have}){nearest(name, cluster.nodes)}")
    node = cluster.nodes[name]
    running = node.process()
    if running is not None:
        stop = command_line(f"kill {name} --signal TERM", cluster.directory)
        text = f"{name} is running (pid {running.pid}): use `kvnode get --explain`"
        raise CommandError(f"{text}, or stop it first with `{stop}`")
    return node


def _stored(folder: Path, keyspace: str, name: bytes) -> tuple[StorageKey, bytes | None]:
    """Return the storage key and the stored bytes, which are None if there is no record."""
    read_identity(folder)
    if (folder / MEMORY_STATE).exists():
        raise CommandError(f"{folder} holds no records, because its node runs in memory")
    store = open_read_only(folder / "store")
    try:
        if (generation := _generation(store, keyspace)) is None:
            return encode_key(keyspace, name), None
        key = encode_key(keyspace, name, generation=generation)
        (found,) = store.multi_get(Family.RECORDS, [key])
    finally:
        store.close()
    if isinstance(found, ReadFailure):
        raise CommandError(f"cannot read this key from disk: {found.reason}")
    return key, found


def _generation(store: Reader, name: str) -> int | None:
    """Return the keyspace's generation, which is part of its storage keys, or None if this node
    does not know the keyspace.
    """
    (found,) = store.multi_get(Family.META, [TOPOLOGY])
    if not isinstance(found, bytes):
        return 0
    keyspace = decode_topology(kv_pb2.Topology.FromString(found)).keyspace(name)
    return None if keyspace is None else keyspace.generation


def _show(record: Record, names: dict[int, str]) -> None:
    print(f"context    {_context(record.context)}\n")
    columns = ("version", "written", "expires", "kind", "votes of", "value")
    rows = [_row(version, record, names) for version in record.versions]
    terminal.table(columns, rows, cut="value", spare="votes of,written")


def _row(version: Version, record: Record, names: dict[int, str]) -> list[str]:
    kind, value = f"value, {terminal.size(len(version.value))}", terminal.brief(version.value)
    expires_ms = version.expires_ms
    if version.type_tag == COUNTER.tag and (state := COUNTER.decode(version.value)).header:
        kind, value, expires_ms = _typed(state)
    votes = [names.get(v.owner, str(v.owner)) for v in record.votes if v.dot == version.dot]
    return [
        _pair(*version.dot),
        terminal.instant(version.timestamp),
        terminal.instant(expires_ms << 16) if stored_expiry(expires_ms) else "never",
        "tombstone" if version.is_tombstone else kind,
        ", ".join(votes) or "-",
        value,
    ]


def _typed(state: CounterState) -> tuple[str, str, int]:
    """Return the kind, the value and the expiry of a key that is or has been a typed key."""
    header, (value, expires_ms) = state.full_header(), COUNTER.value(state, 0)
    label = KeyType(header.key_type).label
    if header.type_at(0) is not None:
        return label, f"(created {terminal.instant(header.created)})", expires_ms
    if value is None:
        return f"deleted or emptied {label}", "-", expires_ms
    return f"value, {terminal.size(len(value))}", terminal.brief(value), expires_ms


def _context(context: Context) -> str:
    pairs = [*sorted(context.vector.items()), *sorted(context.dots)]
    return ", ".join(_pair(*pair) for pair in pairs) or "nothing"


def _pair(actor: int, counter: int) -> str:
    return f"{actor:016x}:{counter}"
