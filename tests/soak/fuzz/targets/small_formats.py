"""Short formats: manifests of large values, trace contexts, storage keys, logins and addresses."""

from __future__ import annotations

from contextlib import suppress

from kvnode.core import keys
from kvnode.runtime.access.gate import credentials
from kvproto.formats import parts, traces
from kvproto.text.address import read_address
from kvproto.transport.status import StreamEnded


def seeds():
    return [
        parts.Manifest(size=3 << 20, part_bytes=parts.PART_BYTES, name=bytes(32)).encoded(),
        parts.Card(count=3, key=b"key", lost_ms=5).encoded(),
        parts.whole(parts.MARK + b"value"),
        traces.pack([(1, traces.Trace(b"t" * 16, b"p" * 8))]),
        b"00-" + b"a1" * 16 + b"-" + b"b2" * 8 + b"-01",
        keys.encode_key("default", b"a\0b", b"entry", generation=3),
        b"Basic YWRhOnNlY3JldA==",
        b"http://[::1]:7001/",
        b"node1.example.org:7001",
    ]


def check(data):
    text = data.decode(errors="surrogateescape")
    assert parts.split(parts.whole(data)) == data
    with suppress(parts.BadManifest):
        if isinstance(manifest := parts.split(data), parts.Manifest):
            assert parts.split(manifest.encoded()) == manifest
    if (card := parts.card_of(data)) is not None:
        assert card.encoded() == data
    found = traces.unpack(data)
    assert traces.unpack(traces.pack(found.items())) == found
    if (trace := traces.of_header(text)) is not None:
        assert trace.trace_id.hex() in text
    if keys.is_storage_key(data):
        name = keys.decode_key(data)
        assert keys.keyspace_of(data).startswith(name.keyspace)
        assert keys.is_entry(data) == bool(name.sort_part)
    with suppress(StreamEnded):
        assert ":" not in credentials(text)[0]
    try:
        address = read_address(text)
    except ValueError:
        return
    assert read_address(address) == address
