"""Builds the keys and records that the tests of hash trees use."""

from __future__ import annotations

from kvnode.core.keys import Partition, StorageKey, encode_key, partition_of_key
from kvnode.core.versions.dvvset import Context
from kvnode.core.versions.record import encode
from tests.unit.core.builders import (
    record,
    version,
)

BITS = 4
ALIKE = {"default": 3, "other": 3}


def key_of(name: str, keyspace: str = "default") -> StorageKey:
    return encode_key(keyspace, name.encode())


def state(key: StorageKey, *names: str, seen: Context | None = None) -> bytes:
    return encode(key, record(*(version(name, key=key) for name in names), seen=seen))


def partition(key: StorageKey) -> Partition:
    return partition_of_key(key, BITS)
