"""Settings that vary from run to run, so that rare code paths become common.

This module lists the values that tests/sim/workloads/generate.py chooses from, and applies the
settings that are not fields of `Limits`. A knob's name has one of four forms:

- A field of `Limits`.
- "core X": a constant of the core that no format depends on.
- "client X": a field of kvclient's `Bounds`.
- "world X": a setting of the simulator.

`tuned` restores every constant when its context ends.
"""

from __future__ import annotations

import contextlib
import dataclasses
import struct
import sys
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any

import kvnode.core.node  # noqa: F401 (what is tuned must be there: the whole core)
from kvclient.bounds import Bounds

Choices = tuple[float, ...]

LIMITS: dict[str, Choices] = {
    "repair_wait_ms": (1, 10, 200),
    "widen_after_ms": (1, 20, 1_000),
    "hedge_share": (0, 0.5, 1),
    "conflict_wait_ms": (1, 20, 2_000),
    "operations_running": (1, 2, 8),
    "operations_waiting": (0, 2, 20),
    "waiting_target_ms": (1, 50),
    "frame_operations": (1, 2, 16),
    "heartbeat_ms": (50, 500),
    "silence_ms": (300, 3_000),
    "failover_ms": (60, 1_000),
    "hint_bytes": (0, 500, 5_000),
    "hint_age_ms": (1_000, 3_000),
    "hint_rate": (1, 10, 100_000),
    "hint_window": (1, 4),
    "exchange_interval_ms": (500, 2_000, 30_000),
    "exchange_grace_ms": (0, 100, 5_000),
    "exchange_keys_per_s": (5, 50),
    "exchange_window": (1, 3),
    "scrub_bytes_per_s": (0, 1_000, 1 << 24),
    "settle_after_ms": (100, 100, 500),
    "settle_keys_per_s": (1, 10),
    "settle_window": (1, 2),
    "conflict_log_bytes": (0, 300, 3_000),
    "periodic_sync_ms": (5, 2_000),
    "max_skew_ms": (1_000, 10_000),
}

OTHERS: dict[str, Choices] = {
    "core SEEN_INTERVALS_MAX": (1, 2, 8),
    "core OWN_WRITES_MAX": (1, 4),
    "core SETTLING_KEYS_MAX": (1, 2),
    "core TREE_RING": (64, 256),
    "core _LONG_REST_US": (500_000,),
    "core SCAN_BYTES": (1, 300, 2_000),
    "core TURN_BYTES": (1, 300, 2_000),
    "core METADATA_ONLY_BYTES": (0,),
    "core SLICE_KEYS": (1, 3),
    "core SLICE_BYTES": (1, 1_000),
    "core PAGE_KEYS": (1, 5),
    "core PAGE_READS": (1,),
    "core TREE_STEP": (1, 4),
    "core tree_bits": (3, 5, 7),
    "core runs": (1, 2),
    "client session_keys": (1, 3),
    "client session_partition_pairs": (1, 4, 16),
    "client silence_ms": (60, 1_000),
    "client reset_ms": (300, 5_000),
    "client retry_burst": (0, 3),
    "client hedge_share": (0, 1),
    "client hedge_least_ms": (2,),
    "world sync_us": (200, 20_000, 60_000, 200_000),
    "world turn_us": (1_000, 5_000),
    "world cold_us": (5_000, 100_000),
    "world reorders": (0, 0.1),
    "world delay_us": (100, 10_000, 40_000),
    "world digests": (1,),
    "world rivals": (1,),
}
"""The knobs other than `Limits`. Some names need explaining:

- `world delay_us`: the maximum message delay.
- `core tree_bits`: the base-2 logarithm of the number of leaves in a hash tree.
- `core runs`: the number of keys in a page of an exchange, and in a large collection.
- `world rivals`: clients write while conflicts are being resolved.
"""

REDIS = "world redis"
"""The knob that makes nodes run their Redis front ends."""

LONG = frozenset(
    {
        "hint_age_ms", "settle_after_ms", "max_skew_ms", "core _LONG_REST_US", "world digests",
        "world rivals",
    }
)  # fmt: skip
"""The knobs that at least half of all plans set.

These are the timeouts whose defaults exceed a run, so that they would hardly ever fire, plus direct
reads and writes during conflict resolution.
"""

_MODULES = (
    "kvnode.core.", "kvnode.runtime.pump", "kvproto.policy.counter_writers",
    "kvnode.storage.memory",
    "tests.sim.",
)  # fmt: skip


def check(knobs: Mapping[str, float]) -> None:
    """Raise ValueError for the first unknown knob.

    A plan may also set other constants of the core, as conditional plans and saved plans do.
    """
    for name in knobs:
        if name not in (*OTHERS, REDIS) and not _places(_constants(name.removeprefix("core "), 1)):
            raise ValueError(f"no knob {name!r}")


def client_bounds(knobs: Mapping[str, float]) -> Bounds:
    """Return the `Bounds` that all clients of a plan use."""
    fields = {field.name: field.type for field in dataclasses.fields(Bounds)}
    named = {name.removeprefix("client "): value for name, value in knobs.items()}
    wanted: dict[str, Any] = {
        name: int(value) if fields[name] == "int" else float(value)
        for name, value in named.items()
        if f"client {name}" in knobs
    }
    return Bounds(**wanted)


@contextlib.contextmanager
def tuned(knobs: Mapping[str, float]) -> Iterator[None]:
    """Set the core's constants as a plan specifies, for the duration of the context.

    Raises:
        ValueError: A knob is unknown, or the core no longer has its constant.
    """
    check(knobs)
    constants: dict[str, Any] = {}
    for name, value in knobs.items():
        if name.startswith("core "):
            constants |= _constants(name.removeprefix("core "), int(value))
    changed = _places(constants)
    if gone := constants.keys() - {name for _, name, _ in changed}:
        raise ValueError(f"the core has no {min(gone)}")
    try:
        for module, name, _ in changed:
            setattr(module, name, constants[name])
        yield
    finally:
        for module, name, value in changed:
            setattr(module, name, value)


def _places(constants: Mapping[str, Any]) -> list[tuple[ModuleType, str, Any]]:
    """Return (module, name, current value) for every module that has one of these constants."""
    modules = [module for name, module in sys.modules.items() if name.startswith(_MODULES)]
    return [
        (module, name, vars(module)[name])
        for module in modules
        for name in constants
        if name in vars(module) and _is_like(vars(module)[name], constants[name])
    ]


def _is_like(old: object, new: object) -> bool:
    """Return whether a constant is the one that a knob means, and not another of the same name."""
    return isinstance(new, int) or type(old) is type(new)


def _constants(name: str, value: int) -> dict[str, Any]:
    if name == "runs":
        return {"PAGE": value, "FEW": 1, "RUN": value}
    if name != "tree_bits":
        return {name: value}
    leaves, groups = 1 << value, 1 << value // 2
    return {
        "LEAF_BITS": value,
        "LEAVES": leaves,
        "GROUPS": groups,
        "GROUP_LEAVES": leaves // groups,
        "_ALL": range(leaves),
        "_SPARSE_BELOW": leaves // 2,
        "_DENSE": struct.Struct(f"<{leaves}Q"),
    }
