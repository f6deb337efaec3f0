"""The options of `kvnode bench` and `kvnode chaos`.

The handlers validate workload and fault names, because importing their lists is slow.
"""

from __future__ import annotations

import argparse
import re

from kvnode.cli import common_flags as flags
from kvnode.cli.argument_types import (
    Parser,
    delay_ms,
    integer,
    number_above_0,
    path,
    regions,
    seconds,
    words,
)
from kvnode.cli.arguments import Command

_UNITS = {"": 1, "B": 1, "KiB": 1 << 10, "MiB": 1 << 20}
_VALUE_MAX = 16 << 20


def _bench(parser: Parser) -> None:
    flags.cluster(parser)
    flags.keyspace(parser)
    flags.quorum(parser, "r", "respond to a read")
    flags.quorum(parser, "w", "acknowledge a write")
    flags.consistency(parser)
    parser.add_argument(
        "--workload", type=words("a workload"), default=("a",), metavar="NAME,…",
        help="YCSB workloads a to f, or put, get, put-many, get-many (500 keys per call); "
            "several run in sequence (default: a)",
    )  # fmt: skip
    parser.add_argument(
        "--draw", choices=("uniform", "zipfian", "latest"),
        help="the key distribution (default: the workload's)",
    )  # fmt: skip
    parser.add_argument(
        "--keys", type=integer("a whole number", 1, 1_000_000_000), metavar="N",
        help="the number of keys to load (default: 10,000, or fewer for large values)",
    )  # fmt: skip
    parser.add_argument(
        "--value-bytes", type=size_bytes, default=100, metavar="SIZE",
        help="the value size, such as 100, 10KiB or 1MiB (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--only", choices=("load", "run"),
        help="load: only load the keys; run: use keys that are already loaded",
    )  # fmt: skip
    _pace(parser)
    parser.add_argument(
        "--seed", type=integer("a seed", 0, (1 << 32) - 1), default=1, metavar="N",
        help="the random seed; the same seed requests the same keys (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--json", type=path, metavar="F", help="write the full results to this file as JSON"
    )


def _pace(parser: Parser) -> None:
    parser.add_argument(
        "--in-flight", type=integer("a whole number", 1, 32_768), default=64, metavar="N",
        help="the maximum number of concurrent operations (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--rate", type=number_above_0("operations per second"), metavar="N",
        help="start this many operations per second, and measure latency from each scheduled "
            "start (default: closed loop, as fast as responses arrive)",
    )  # fmt: skip
    parser.add_argument(
        "--seconds", type=seconds, default=10.0, metavar="S",
        help="the duration of each workload (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--warm", type=seconds, default=1.0, metavar="S",
        help="seconds of unmeasured warm-up before each workload (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--processes", type=integer("a whole number", 1, 64), default=1, metavar="N",
        help="the number of load generator processes (default: %(default)s)",
    )  # fmt: skip


def size_bytes(text: str) -> int:
    """Parse a size: a whole number of bytes, KiB or MiB."""
    found = re.fullmatch(r"(\d{1,9})(B|KiB|MiB|)", text)
    size = int(found[1]) * _UNITS[found[2]] if found else 0
    if not 1 <= size <= _VALUE_MAX:
        raise argparse.ArgumentTypeError(
            f"expected a size from 1 to 16MiB, such as 100, 10KiB or 1MiB, got {text!r}"
        )
    return size


def _chaos(parser: Parser) -> None:
    size = parser.add_mutually_exclusive_group()
    size.add_argument(
        "--nodes", type=integer("a whole number of nodes", 1, 50), default=5, metavar="N",
        help="the size of the cluster that is created for this run (default: %(default)s)",
    )  # fmt: skip
    size.add_argument(
        "--regions", type=regions(50), default={}, metavar="NAME=N,…",
        help="create N nodes in each region, run clients in all of them, and add the fault "
            "cut-region; cluster changes are then not available",
    )  # fmt: skip
    parser.add_argument(
        "--delay-ms", type=delay_ms, default=0, metavar="MS",
        help="the delay between regions, each way",
    )  # fmt: skip
    parser.add_argument(
        "--data",
        type=path,
        metavar="DIR",
        help="create the cluster in this directory, and keep it afterwards",
    )
    parser.add_argument(
        "--seconds",
        type=seconds,
        default=30.0,
        metavar="S",
        help="the duration of the load, extended if faults are late (default: %(default)s)",
    )
    _load(parser)
    _faults(parser)
    parser.add_argument(
        "--history", type=path, metavar="F", help="write every request and response to this file"
    )
    parser.add_argument(
        "--judge", type=path, metavar="F", help="check a saved history instead of running a cluster"
    )


def _load(parser: Parser) -> None:
    parser.add_argument(
        "--workload", type=words("a workload"), default=("mixed",), metavar="NAME,…",
        help="the client workloads: set, register, context, rewrite, mixed, cart and hash-cart, "
            "which check that update and hashes lose no change, and cas, which checks that "
            "conditional writes are linearizable (default: mixed)",
    )  # fmt: skip
    parser.add_argument(
        "--rate", type=integer("a whole number", 1, 100_000), default=500, metavar="N",
        help="the maximum operations per second (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--workers", type=integer("a whole number", 1, 4_096), default=32, metavar="N",
        help="the maximum number of concurrent operations (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--strict", action="store_true",
        help="use a strict-quorum keyspace, and check that no read returns a value that was "
            "already overwritten when the read began",
    )  # fmt: skip
    parser.add_argument(
        "--timeout", type=seconds, default=5.0, metavar="S",
        help="the timeout of each operation, in seconds (default: %(default)s)",
    )  # fmt: skip


def _faults(parser: Parser) -> None:
    parser.add_argument(
        "--faults", type=words("a fault"), metavar="KIND,…",
        help="faults to inject: kill, pause, isolate, cut, wipe, slow, slow-disk, stall-disk, "
            "skew, halves, bridge, ring; and cluster changes: add, remove, replace, weigh, "
            "keyspace (default: kill,pause,wipe,isolate,cut,halves,slow,slow-disk,skew)",
    )  # fmt: skip
    parser.add_argument(
        "--every", type=seconds, default=5.0, metavar="S",
        help="seconds from one fault to the next (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--lasting", type=seconds, default=2.5, metavar="S",
        help="the duration of each fault, in seconds (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--seed", type=integer("a seed", 0, (1 << 32) - 1), metavar="N",
        help="the random seed; the same seed injects the same faults (default: random)",
    )  # fmt: skip
    parser.add_argument("--schedule", type=path, metavar="F", help="read the faults from this file")
    parser.add_argument(
        "--hard",
        action="store_true",
        help="allow more simultaneous faults than the quorums tolerate",
    )
    parser.add_argument("--secured", action="store_true", help="enable TLS in the cluster")


COMMANDS = {
    "bench": Command("Measure a cluster's throughput and latency.", "load.bench:bench", _bench),
    "chaos": Command("Inject faults under load and check consistency.", "load.chaos:chaos", _chaos),
}
