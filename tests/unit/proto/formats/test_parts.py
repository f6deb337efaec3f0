"""Tests of the storage format of large values: parts, manifests and cards."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvnode.core.constants import KEY_BYTES_MAX
from kvnode.runtime import uploads
from kvproto.formats import parts
from kvproto.formats.parts import BadManifest, Manifest

MANIFESTS = st.builds(
    Manifest,
    size=st.integers(1, 10_000_000),
    part_bytes=st.integers(1_000, 2**20),
    name=st.binary(min_size=32, max_size=32),
)


@pytest.mark.slow
@given(st.binary() | st.binary().map(parts.MARK.__add__))
@example(b"")
@example(Manifest(size=1, part_bytes=1, name=bytes(32)).encoded())
@example(parts.whole(parts.MARK))
def test_any_unsplit_value_round_trips(data: bytes) -> None:
    assert parts.split(parts.whole(data)) == data


@pytest.mark.slow
@given(MANIFESTS)
def test_manifest_round_trips(manifest: Manifest) -> None:
    assert parts.split(manifest.encoded()) == manifest


@pytest.mark.slow
@given(MANIFESTS, st.binary(min_size=1, max_size=40))
def test_there_is_a_key_for_each_part_and_none_can_be_a_path(
    manifest: Manifest, key: bytes
) -> None:
    keys = list(manifest.keys(key))
    assert len(set(keys)) == len(keys) == manifest.count
    assert (manifest.count - 1) * manifest.part_bytes < manifest.size
    assert manifest.size <= manifest.count * manifest.part_bytes
    assert all(key.startswith(b"\0") and len(key) < KEY_BYTES_MAX for key in keys)


def test_different_keys_and_different_values_share_no_part() -> None:
    one = Manifest(size=9, part_bytes=3, name=b"a" * 32)
    other = Manifest(size=9, part_bytes=3, name=b"b" * 32)
    names = [set(one.keys(b"x")), set(one.keys(b"y")), set(other.keys(b"x"))]
    assert len(set.union(*names)) == 9


@pytest.mark.slow
@given(st.binary(min_size=1), st.integers(0, 2**32 - 1), st.integers(0, 2**63))
def test_card_round_trips(key: bytes, count: int, lost_ms: int) -> None:
    card = parts.Card(count=count, key=key, lost_ms=lost_ms)
    assert parts.card_of(card.encoded()) == card
    assert parts.card_of(key) is None
    assert parts.card_of(card.encoded()[: -len(key)]) is None


def test_no_part_has_the_key_of_a_card() -> None:
    manifest = Manifest(size=9, part_bytes=3, name=b"a" * 32)
    assert manifest.card(b"k") not in set(manifest.keys(b"k"))


def test_manifest_matches_only_its_value_and_is_unique() -> None:
    one, other = (uploads.manifest_of(3, parts.digest(b"abc")) for _ in range(2))
    assert one.is_of(parts.digest(b"abc"))
    assert not one.is_of(parts.digest(b"abd"))
    assert set(one.keys(b"k")).isdisjoint(other.keys(b"k"))


def test_older_manifest_with_the_full_digest_is_accepted() -> None:
    name = parts.digest(b"abc").digest()
    assert Manifest(size=3, part_bytes=2, name=name).is_of(parts.digest(b"abc"))


def test_part_key_format_is_stable() -> None:
    """A change of the format would make existing large values unreadable."""
    manifest = Manifest(size=2, part_bytes=1, name=bytes(range(32)))
    assert list(manifest.keys(b"a/b"))[1].hex() == PART_KEY
    assert manifest.encoded().hex() == MANIFEST


PART_KEY = (
    "006b766e6f64652e70617274002a03204279fa98071374f323"
    "c47cd47e698b1f66f7975a2f1196fb010a74884a00000001"
)
MANIFEST = (
    "006b766e6f64652e7061727473000100000000000000020000000100000002000102030405060708"
    "090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f"
)


@pytest.mark.parametrize(
    "value",
    [
        parts.MARK,
        parts.MARK + b"other\0",
        Manifest(size=1, part_bytes=1, name=bytes(32)).encoded() + b"x",
        Manifest(size=1, part_bytes=1, name=bytes(32)).encoded()[:-1],
        Manifest(size=1, part_bytes=1, name=bytes(32)).encoded().replace(b"\x01", b"\x02", 1),
        parts.MARK + b"parts\0" + bytes.fromhex("01" + "00" * 16) + bytes(32),
        parts.MARK
        + b"parts\0"
        + bytes.fromhex("01" + "00" * 7 + "05" + "00000001" * 2)
        + bytes(32),
    ],
)
def test_malformed_manifest_is_refused(value: bytes) -> None:
    with pytest.raises(BadManifest):
        parts.split(value)
