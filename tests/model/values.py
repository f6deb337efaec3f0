"""The keys and values that steps use. Steps name them briefly, so that a sequence is readable."""

from __future__ import annotations

import random

KEYS = ("k0", "k1", "k2", "k3", "k10", "a b,c", "\xff\x00", "long")
COUNTERS = ("count:0", "count:1")
FILES = ("file/0", "file/1", "file/sub/2", "file/3")
COLLECTIONS = ("room", "k0", "\xffz")
LARGE_COLLECTION = "large"
CONDITIONAL_KEYS = ("key:0", "key:\xff")
SEQUENCE, LOCK, QUEUE = "key:sequence", "key:lock", "key:queue"
"""These names begin with k, so that the prefixes of exports and of rights select them."""
VALUE_BYTES_MAX = 4 << 20
SHORT_TTL_S = 2

_AWKWARD = (b"=1+1", b"007", b'a,"b"\r\nc', b" x\t", b"'1", "é\u2028".encode(), b"\x00\xff")
_SIZES = {0: 2, 12: 12, 300: 4, 5_000: 2, 70_000: 1, 140_000: 1, 600_000: 0.6, 3_000_000: 0.4}
_TTLS = {None: 12, 0.3: 1, SHORT_TTL_S: 1, 20: 1, 3_600: 3}


def key_bytes(name: str) -> bytes:
    """Return the key that a step names. Each character is one byte."""
    return b"long" * 1_000 if name == "long" else name.encode("latin-1")


def entry_name(number: int) -> str:
    """Return the name of a key in a batch. These names sort as their numbers do."""
    return f"e{number:05}"


def value_bytes(tag: int, size: int) -> bytes:
    """Return a value of a given size. The tag determines its contents: text or random bytes."""
    head = _AWKWARD[tag % len(_AWKWARD)] * (tag % 3 == 0) + b"v%d." % tag
    if size <= len(head):
        return head[:size]
    if tag % 2:
        return head + random.Random(tag).randbytes(size - len(head))
    return (head * (size // len(head) + 1))[:size]


def draw_tag(rng: random.Random) -> int:
    return rng.randrange(1_000_000)


def draw_size(rng: random.Random) -> int:
    """Return a size. The choices lie on both sides of the sizes at which the product changes."""
    return weighted(rng, _SIZES)


def draw_ttl(rng: random.Random) -> float | None:
    return weighted(rng, _TTLS)


def weighted(rng: random.Random, weights: dict):
    """Return one key of a dictionary that maps choices to their weights."""
    return rng.choices(list(weights), list(weights.values()))[0]
