"""The token function against its published vectors and against MurmurHash3 written out here."""

from __future__ import annotations

import json
from importlib.resources import files
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import kvproto
from kvproto.formats.token import SEED, partition_of, token
from tests.support.core.murmur import murmur3

VECTORS = json.loads((files(kvproto) / "token_vectors.json").read_text(encoding="utf-8"))


def by_hand(keyspace: str, part: bytes) -> int:
    name = keyspace.encode("utf-8")
    h1, _ = murmur3(len(name).to_bytes(2, "big") + name + part, SEED)
    return int.from_bytes(h1.to_bytes(8, "little"), "big")


def part_of(vector: dict[str, Any]) -> bytes:
    return bytes.fromhex(vector["partition_part_hex"]) * int(vector["repeated"])


@pytest.mark.parametrize("vector", VECTORS["vectors"], ids=lambda vector: vector["claim"])
def test_a_published_vector_never_changes(vector: dict[str, Any]) -> None:
    found = token(vector["keyspace"], part_of(vector))
    assert f"{found:016x}" == vector["token_hex"]
    assert partition_of(found, 8) == vector["partition_of_256"]


def test_the_published_seed_is_the_one_in_use() -> None:
    assert VECTORS["seed"] == SEED == 0x6B766E64


def test_the_vectors_cover_the_edges_of_a_key() -> None:
    parts = [part_of(vector) for vector in VECTORS["vectors"]]
    assert {0, 1, 4096} <= {len(part) for part in parts}
    assert any(b"\0" in part for part in parts)
    assert any(not vector["keyspace"].isascii() for vector in VECTORS["vectors"])


@given(st.text(max_size=20), st.binary(max_size=100))
@pytest.mark.slow
def test_a_token_is_murmur3_over_the_length_prefixed_keyspace_and_the_key(
    keyspace: str, part: bytes
) -> None:
    assert token(keyspace, part) == by_hand(keyspace, part)


def test_token_depends_on_the_boundary_between_keyspace_and_key() -> None:
    assert token("ab", b"c") != token("a", b"bc")


def test_a_keyspace_name_beyond_two_length_bytes_is_refused() -> None:
    with pytest.raises(OverflowError):
        token("x" * 65_536, b"k")


@pytest.mark.parametrize(("bits", "partition"), [(0, 0), (1, 1), (8, 0xF0), (64, 0xF0 << 56)])
def test_a_partition_is_the_top_bits_of_the_token(bits: int, partition: int) -> None:
    assert partition_of(0xF0 << 56, bits) == partition


def test_keys_spread_evenly_over_partitions() -> None:
    counts = [0] * 16
    for number in range(16_000):
        counts[partition_of(token("default", b"user:%d" % number), 4)] += 1
    assert 880 < min(counts) <= max(counts) < 1120  # 1,000 each; four standard deviations
