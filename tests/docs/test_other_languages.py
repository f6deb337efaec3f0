"""Checks that the steps in docs/use/other-languages.md produce the published tokens."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.core.murmur import murmur3

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/use/other-languages.md").read_text(encoding="utf-8")
ROW = re.compile(r"^\| (.+) \| `(\".*\")` \| (.+) \| `([0-9a-f]{16})` \| (\d+) \|$", re.MULTILINE)
VECTORS = ROW.findall(PAGE)


def key_of(cell: str) -> bytes:
    """Return the bytes that a cell of the table describes."""
    first, *last = re.findall("`([0-9a-f]+)`", cell) or [""]
    times = re.search(r", ([0-9,]+) times$", cell)
    one = bytes(range(int(first, 16), int(last[0], 16) + 1)) if last else bytes.fromhex(first)
    return one * (int(times[1].replace(",", "")) if times else 1)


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
@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector[0])
def test_documented_algorithm_produces_the_documented_tokens(
    token: Callable[[str, bytes], int], vector: tuple[str, ...]
) -> None:
    _, keyspace, key, expected, partition = vector
    found = token(ast.literal_eval(keyspace), key_of(key))
    assert f"{found:016x}" == expected
    assert found >> (64 - 8) == int(partition)


def test_the_page_has_all_published_vectors() -> None:
    published = json.loads((ROOT / "proto/kvproto/token_vectors.json").read_text())["vectors"]
    assert [vector[3] for vector in VECTORS] == [vector["token_hex"] for vector in published]
    keys = [bytes.fromhex(one["partition_part_hex"]) * one["repeated"] for one in published]
    assert [key_of(vector[2]) for vector in VECTORS] == keys


def test_documented_intermediate_hash_is_correct() -> None:
    data = bytes.fromhex("000764656661756c7461")
    assert data == b"\x00\x07defaulta"
    assert f"`{murmur3(data, 0x6B766E64)[0]:#018x}`" in PAGE
