"""The seed from which all tests derive their random choices.

The seed is a constant, so every run tries the same cases and an edit cannot make an unrelated test
fail. KVNODE_SEED overrides it. The soak (tests/soak) explores with fresh seeds.
"""

from __future__ import annotations

import functools
import hashlib
import os
import secrets
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
VARIABLE = "KVNODE_SEED"
DEFAULT = 1


@functools.cache
def run_seed() -> int:
    """Return the seed of this run: KVNODE_SEED if it is set, otherwise the default."""
    return int(os.environ.get(VARIABLE, DEFAULT))


def origin() -> str:
    """Return where the seed of this run came from."""
    return "given" if VARIABLE in os.environ else "default"


def fresh() -> int:
    """Return a new random 32-bit seed, for exploring."""
    return secrets.randbits(32)


def derive(seed: int, name: str) -> int:
    """Return an independent seed for the purpose `name`."""
    return int.from_bytes(hashlib.sha256(f"{seed}\0{name}".encode()).digest()[:8])
