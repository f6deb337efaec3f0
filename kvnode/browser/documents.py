"""The query of a key browser request, and the pieces of JSON that several views share."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

from kvnode.core.keys import encode_key, partition_of_key
from kvnode.core.messages.events import GetResult
from kvnode.core.ring.changes import DEFAULT_KEYSPACE
from kvnode.core.typed_keys import type_in
from kvnode.core.versions.dvvset import EMPTY
from kvnode.core.versions.paxos_note import is_proposal
from kvnode.core.versions.types.table import has_increments, ruling_proposal
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.state.session import Session
from kvnode.reports.sibling_outcomes import Contender, Outcome, outcomes
from kvnode.runtime.admin.web_ui.key_text import unescape
from kvproto import kv_pb2
from kvproto.formats.expiry import stored_expiry
from kvproto.formats.mergeable import awaits_merge
from kvproto.formats.parts import BadManifest, split
from kvproto.text.formatting import count, printable

Json = dict[str, Any]

PAGE_ROWS = 50
"""The keys, members or conflicts that are requested for one page."""
_PREVIEW_BYTES = 256


class Query(NamedTuple):
    """The parameters of a request for /keys.json."""

    view: str
    keyspace: str
    collection: bytes
    key: bytes
    prefix: bytes
    cursor: bytes


def parse_query(text: str) -> Query:
    """Parse a URL's query string. Raise CommandError if it is invalid."""
    fields = dict(parse_qsl(text))
    try:
        cursor = bytes.fromhex(fields.get("cursor", ""))
    except ValueError:
        raise CommandError("invalid cursor") from None
    return Query(
        view=fields.get("view", "keyspaces"),
        keyspace=fields.get("keyspace", DEFAULT_KEYSPACE),
        collection=unescape(fields.get("collection", "")),
        key=unescape(fields.get("key", "")),
        prefix=unescape(fields.get("prefix", "")),
        cursor=cursor,
    )


def preview(data: bytes) -> str:
    """Return the start of some bytes as one line of text."""
    rest = f"… ({count(len(data), 'byte')})" if len(data) > _PREVIEW_BYTES else ""
    return printable(data, _PREVIEW_BYTES) + rest


def stored_preview(stored: bytes) -> str:
    """Return the preview of a version's value, which may be the manifest of a large value."""
    try:
        value = split(stored)
    except BadManifest:
        value = stored
    return preview(value) if isinstance(value, bytes) else f"(large value, {value.size:,} bytes)"


def node_name(session: Session, number: int) -> str:
    """Return a member's id, or its number if it has left the cluster."""
    member = session.host.node.topology.by_number(number)
    return f"#{number}" if member is None else member.id


def placement(session: Session, name: bytes) -> Json:
    """Return the place on the ring of a key or a collection."""
    topology = session.host.node.topology
    keyspace, key = topology.keyspace(session.keyspace), encode_key(session.keyspace, name)
    partition = partition_of_key(key, topology.partition_bits)
    replicas = topology.current_replicas(partition, keyspace.n) if keyspace else ()
    return {
        "token": key[:8].hex(),
        "partition": partition,
        "partitions": topology.partitions,
        "replicas": [node_name(session, each) for each in replicas],
    }


def type_name(result: GetResult) -> str:
    """Return the type of a key, given a read of it with its versions."""
    if result.value is None:
        return "absent"
    if key_type := type_in(result.value):
        return key_type.label
    assert result.detail is not None
    record = EMPTY._replace(versions=result.detail.versions)
    if has_increments(record):
        return "counter"
    winners = (each for each in record.versions if each.timestamp == result.timestamp)
    source = ruling_proposal(record) or next(winners, None)
    return "conditional value" if source and is_proposal(source.extension) else "value"


def message_of(error: CommandError) -> str:
    """Return an error's text without its Redis code."""
    return str(error).removeprefix(f"{error.code} ")


def sibling_preview(sibling: kv_pb2.Sibling) -> str:
    """Return the start of a sibling's value, or say why it has none."""
    if not sibling.tombstone:
        return stored_preview(sibling.value)
    return "(expired)" if stored_expiry(sibling.expires_ms) else "(tombstone)"


def outcomes_of(siblings: Sequence[kv_pb2.Sibling], resolve: str) -> list[Outcome]:
    """Return the outcome of each of a key's siblings, under its keyspace's setting `resolve`."""
    contenders = [
        Contender(
            None if one.tombstone else one.value,
            one.timestamp,
            one.won,
            awaits_merge(one.write_id, one.tombstone, one.expires_ms),
        )
        for one in siblings
    ]
    return outcomes(contenders, resolve)
