"""Checks that the steps in docs/use/other-languages.md produce the published tokens."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.core.murmur import murmur3

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/use/other-languages.md").read_text(encoding="utf-8")
VECTORS = json.loads((ROOT / "proto/kvproto/token_vectors.json").read_text("utf-8"))["vectors"]


def by_the_steps(keyspace: str, key: bytes) -> int:
    name = keyspace.encode("utf-8")
    hashed = bytes([len(name) // 256, len(name) % 256]) + name + key
    first, second = murmur3(hashed, 0x6B766E64)
    result = first.to_bytes(8, "little") + second.to_bytes(8, "little")
    return int.from_bytes(result[:8], "big")


def as_shown() -> Callable[[str, bytes], int]:
    """Return the function that the page shows."""
    blocks = re.findall(r"```python\n(.+?)```", PAGE, re.DOTALL)
    (code,) = [block for block in blocks if "def token(" in block]
    names: dict[str, Callable[[str, bytes], int]] = {}
    exec(code, names)
    return names["token"]


@pytest.mark.parametrize("token", [by_the_steps, as_shown()], ids=["the steps", "the example"])
@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["claim"])
def test_documented_algorithm_produces_the_published_tokens(token, vector):
    key = bytes.fromhex(vector["partition_part_hex"]) * vector["repeated"]
    found = token(vector["keyspace"], key)
    assert f"{found:016x}" == vector["token_hex"]
    assert found >> (64 - 8) == vector["partition_of_256"]


def test_documented_intermediate_hash_is_correct() -> None:
    data = bytes.fromhex("000764656661756c7461")
    assert data == b"\x00\x07defaulta"
    assert f"`{murmur3(data, 0x6B766E64)[0]:#018x}`" in PAGE
