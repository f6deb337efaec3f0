"""Every read method assembles a value that is stored in parts. The nodes are fakes."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import kvclient
from kvclient import Bounds
from kvclient._calls import large_values
from kvnode.runtime import uploads
from kvproto import kv_pb2 as pb
from kvproto.formats import parts
from kvproto.formats.parts import MARK, Manifest
from tests.support.fakes.cluster import FakeCluster, Row

VALUE = bytes(range(256)) * 3 + MARK
PART = 50


def manifest_of(value: bytes, size: int = PART) -> Manifest:
    made = uploads.manifest_of(len(value), parts.digest(value))
    return Manifest(size=made.size, part_bytes=size, name=made.name)


def store(cluster: FakeCluster, key: bytes, value: bytes, *, but: tuple[int, ...] = ()) -> Manifest:
    """Store a value as `kvnode load` does, with some parts missing."""
    manifest = manifest_of(value)
    for index, name in enumerate(manifest.keys(key)):
        if index not in but:
            part = value[index * PART : (index + 1) * PART]
            cluster.table["default", name] = (part, b"", 1)
    cluster.table["default", key] = (manifest.encoded(), b"c", 2)
    return manifest


def test_every_read_method_returns_the_whole_value(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    store(cluster, b"big", VALUE)
    db["small"] = b"s"
    assert db.get("big") == db["big"] == VALUE
    assert db.get_many(["small", "big", "none", "big"]) == [b"s", VALUE, None, VALUE]
    record = db.get_record("big")
    assert record is not None
    assert (record.value, record.context) == (VALUE, b"c")
    pieces = db.get_pieces("big")
    assert pieces is not None
    taken = list(pieces)
    assert (b"".join(taken), max(map(len, taken))) == (VALUE, PART)
    small = db.get_pieces("small")
    assert small is not None
    assert list(small) == [b"s"]
    assert db.get_pieces("none") is None


def test_every_async_read_method_returns_the_whole_value(cluster: FakeCluster) -> None:
    store(cluster, b"big", VALUE)

    async def read() -> list[Any]:
        async with kvclient.AsyncClient(cluster.seeds) as db:
            record = await db.get_record("big")
            pieces = await db.get_pieces("big")
            assert record is not None
            assert pieces is not None
            many = await db.get_many(["big"])
            return [await db.get("big"), record.value, *many, b"".join([p async for p in pieces])]

    assert asyncio.run(read()) == [VALUE] * 4


def test_parts_are_read_with_the_r_of_the_original_get(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    store(cluster, b"big", VALUE)
    db.get("big", r=1)
    assert {row.quorum for row in cluster.received} == {1}


MARKED = [
    MARK,
    MARK + b"other",
    parts.whole(MARK),
    parts.whole(parts.whole(MARK)),
    MARK + b"plain\0x",
    Manifest(size=99, part_bytes=9, name=bytes(32)).encoded(),
    Manifest(size=2**63, part_bytes=2**32 - 1, name=bytes(32)).encoded(),
]


@pytest.mark.slow
@pytest.mark.parametrize("value", MARKED)
def test_a_value_that_resembles_a_manifest_is_returned_unchanged(
    db: kvclient.Client, value: bytes
) -> None:
    db["k"] = value
    db.put_many({"m": value})
    assert db.get_many(["k", "m"]) == [value, value]


@pytest.mark.parametrize("value", [value for value in MARKED if not parts.is_plain(value)])
def test_an_unescaped_manifest_lookalike_from_an_older_client_is_returned_unchanged(
    db: kvclient.Client, cluster: FakeCluster, value: bytes
) -> None:
    cluster.table["default", b"k"] = (value, b"", 1)
    assert db.get("k") == value


def test_a_missing_part_is_read_again_from_all_replicas(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    manifest = store(cluster, b"big", VALUE, but=(0, 3))
    names = list(manifest.keys(b"big"))

    def come(row: Row) -> None:
        if row.key in names and row.quorum == 3:
            at = names.index(row.key) * PART
            cluster.table["default", row.key] = (VALUE[at : at + PART], b"", 1)

    cluster.script(come)
    assert db.get("big") == VALUE


def test_a_missing_part_raises_corrupt_data_instead_of_shortening_the_value(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    store(cluster, b"big", VALUE, but=(3,))
    with pytest.raises(kvclient.CorruptData, match="chunk at byte 150 is missing"):
        db.get("big")
    with pytest.raises(kvclient.PartialFailure) as caught:
        db.get_many(["absent", "big"])
    assert list(caught.value.errors) == ["big"]


def test_a_part_with_other_content_raises_corrupt_data(
    db: kvclient.Client, cluster: FakeCluster
) -> None:
    manifest = store(cluster, b"big", VALUE)
    cluster.table["default", next(manifest.keys(b"big"))] = (b"x" * PART, b"", 1)
    with pytest.raises(
        kvclient.CorruptData, match="do not match its checksum or its size of 776 bytes"
    ):
        db.get("big")


@pytest.mark.parametrize("new", [b"new", None, VALUE[::-1]])
def test_a_value_replaced_during_a_get_is_read_again(
    db: kvclient.Client, cluster: FakeCluster, new: bytes | None
) -> None:
    last = list(store(cluster, b"big", VALUE).keys(b"big"))[-1]

    def replace(row: Row) -> None:
        if row.key == last and ("default", last) in cluster.table:
            del cluster.table["default", last]
            if new is not None and len(new) > PART:
                store(cluster, b"big", new)
            else:
                cluster.table["default", b"big"] = (new, b"", 3)

    cluster.script(replace)
    pieces = db.get_pieces("big")
    assert pieces is not None
    with pytest.raises(kvclient.Unavailable, match="replaced while it was being read") as caught:
        list(pieces)
    assert caught.type is kvclient.Unavailable
    last = list(store(cluster, b"big", VALUE).keys(b"big"))[-1]
    assert db.get("big") == new


def test_a_value_above_large_bytes_is_refused_with_advice_to_use_get_pieces(
    cluster: FakeCluster,
) -> None:
    store(cluster, b"big", VALUE)
    with kvclient.Client(cluster.seeds, bounds=Bounds(large_bytes=700)) as db:
        with pytest.raises(kvclient.InvalidRequest, match=r"776 bytes.*get_pieces"):
            db.get("big")
        pieces = db.get_pieces("big")
        assert pieces is not None
        assert b"".join(pieces) == VALUE


def test_siblings_stored_in_parts_are_assembled() -> None:
    manifest = manifest_of(VALUE)
    table = dict(zip(manifest.keys(b"k"), _cut(VALUE), strict=True))
    get = large_values.ReadParameters("default", b"k", 0, 3).gets([b"k"])[0]
    get.value = manifest.encoded()
    get.detail = pb.Detail(
        siblings=[
            pb.Sibling(value=get.value, won=True),
            pb.Sibling(value=parts.whole(MARK)),
            pb.Sibling(tombstone=True),
        ]
    )
    topology = _Topology()
    for gets in large_values.fill([get], topology, Bounds()):  # type: ignore[arg-type]
        for one in gets:
            one.value = table.get(one.key)
    assert get.value == VALUE
    assert [sibling.value for sibling in get.detail.siblings] == [VALUE, MARK, b""]


def _cut(value: bytes) -> list[bytes]:
    return [value[at : at + PART] for at in range(0, len(value), PART)]


class _Topology:
    """A fake topology with only the attributes that `large_values` reads."""

    class _Default:
        n = 3

    def __init__(self) -> None:
        self.keyspaces = {"default": self._Default}


@pytest.mark.parametrize(
    ("size", "part_bytes"), [(700_000, parts.PART_BYTES), (50_000, 20_000), (19_990, 20_000)]
)
def test_a_manifest_whose_parts_are_all_gone_is_never_returned_as_the_value(
    db, cluster, size, part_bytes
) -> None:
    db.put("big", uploads.manifest_of(size, parts.digest(b"gone"), part_bytes).encoded())
    for read in (db.get, db.get_record, lambda key: list(db.get_pieces(key))):
        with pytest.raises(kvclient.CorruptData, match="chunk at byte 0 is missing"):
            read("big")


def test_a_card_shows_that_a_manifest_of_another_part_size_had_parts(db, cluster) -> None:
    manifest = store(cluster, b"big", VALUE, but=tuple(range(16)))
    card = parts.Card(count=manifest.count, key=b"big").encoded()
    cluster.table["default", manifest.card(b"big")] = (card, b"", 1)
    with pytest.raises(kvclient.CorruptData, match="chunk at byte 0 is missing"):
        db.get("big")


def test_a_manifest_is_recognised_when_the_detail_does_not_repeat_it() -> None:
    get = large_values.ReadParameters("default", b"k", 0, 3).gets([b"k"])[0]
    get.value, get.detail = manifest_of(VALUE).encoded(), pb.Detail(repair_failed=True)
    assert large_values.is_marked(get)
