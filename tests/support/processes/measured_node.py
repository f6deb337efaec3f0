"""The `kvnode` command with a probe that reports what a node's memory and disk are used for.

Totals cannot show a small leak, because they include buffers that have fixed limits but fill
slowly, and freed memory that the allocator keeps. The probe reports these separately from the rest.
It needs glibc 2.33 or later. The environment can ask for lowered constants (lowered_node.py) and
for a tiny store (tiny_store.py).
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import rocksdict

from kvnode.core.base.batch import Family
from tests.support.allocations import heap_bytes
from tests.support.census import take_census
from tests.support.processes.lowered_node import replace_constants
from tests.support.processes.tiny_store import shrink_store

PROGRAM = (sys.executable, "-m", "tests.support.processes.measured_node", "serve")
MIB = 1 << 20
_REPORT = "usage.json"


class Usage(NamedTuple):
    """The memory of one node after a garbage collection, and the size of its store.

    Attributes:
        python_blocks: The blocks that Python has allocated, about one for each object, without
            `hot_keys`.
        heap_mib: The memory in use from malloc, without `buffers_mib`.
        disk_mib: The store's files, without `trees_mib` and RocksDB's own rotated LOG.
        hot_keys: The size of the node's sample of recently used keys, which has a fixed limit.
        buffers_mib: RocksDB's write buffers and block cache, which have fixed limits.
        trees_mib: The files of the hash trees, whose changes are kept in a ring buffer.
        freed_mib: The free memory that malloc keeps for reuse.
        resident_mib: The resident memory of the process.
    """

    python_blocks: int
    heap_mib: float
    disk_mib: float
    hot_keys: int
    buffers_mib: float
    trees_mib: float
    freed_mib: float
    resident_mib: float


def usage_of(nodes, name: str) -> Usage:
    """Measure a node that runs `PROGRAM`."""
    return Usage(*_request(nodes, name, signal.SIGUSR2))


def census_of(nodes, name: str) -> dict[str, int]:
    """Compact the store of a node that runs `PROGRAM`, and take a census of its process."""
    return _request(nodes, name, signal.SIGUSR1)


def _request(nodes, name: str, number: signal.Signals):
    from tests.support.processes.nodes import until  # noqa: PLC0415 (a node must not load the test kit)

    report = nodes.node(name).folder / _REPORT
    os.kill(nodes.pid(name), number)
    until(report.exists, what=f"{name} reporting its memory")
    found = json.loads(report.read_text())
    report.unlink()
    return found


def _instance(module: str, name: str):
    """Return the process's only instance of a class."""
    kind = getattr(sys.modules[module], name)
    (found,) = (each for each in gc.get_objects() if isinstance(each, kind))
    return found


def _store_bytes(folder: Path) -> int:
    size = 0
    for path in (folder / "store").iterdir():
        with suppress(FileNotFoundError):  # A compaction has removed the file.
            size += 0 if path.name.startswith("LOG") else path.stat().st_size
    return size


def _measure(folder: Path) -> Usage:
    gc.unfreeze()  # `gc.get_objects` omits the objects that the node froze at startup.
    gc.collect()
    store = _instance("kvnode.storage.rocks", "RocksStore")
    sample = _instance("kvnode.lifecycle.warm_start", "WarmStart")._recent
    hot_keys = len({id(key) for key in sample})
    memtables = sum(store.int_property(each, "size-all-mem-tables") for each in store.families)
    buffers = memtables + store.int_property(Family.RECORDS, "block-cache-usage")
    trees = store.int_property(Family.TREES, "total-sst-files-size")
    in_use, freed = heap_bytes()
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return Usage(
        python_blocks=sys.getallocatedblocks() - hot_keys,
        heap_mib=(in_use - buffers) / MIB,
        disk_mib=(_store_bytes(folder) - trees) / MIB,
        hot_keys=hot_keys,
        buffers_mib=buffers / MIB,
        trees_mib=trees / MIB,
        freed_mib=freed / MIB,
        resident_mib=pages * os.sysconf("SC_PAGE_SIZE") / MIB,
    )


def _count() -> dict[str, int]:
    gc.unfreeze()
    store = _instance("kvnode.storage.rocks", "RocksStore")
    # RocksDB needs memory for each memtable and each file, so reduce them to a constant number.
    whole = rocksdict.CompactOptions()
    whole.set_bottommost_level_compaction(rocksdict.BottommostLevelCompaction.force())
    for family in store._families:
        family.compact_range(None, None, whole)
    return take_census()


def _write_report(number: int, _: object) -> None:
    folder = Path(sys.argv[sys.argv.index("--data") + 1])
    partial = folder / f"{_REPORT}.partial"
    partial.write_text(json.dumps(_measure(folder) if number == signal.SIGUSR2 else _count()))
    partial.rename(folder / _REPORT)


def main() -> int:
    """Install the probe, then run the command."""
    replace_constants()
    shrink_store()
    signal.signal(signal.SIGUSR2, _write_report)
    signal.signal(signal.SIGUSR1, _write_report)
    status: int = importlib.import_module("kvnode.cli.main").main(sys.argv[1:])
    return status


if __name__ == "__main__":
    sys.exit(main())
