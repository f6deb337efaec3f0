"""The command-line arguments of `python -m bench`.

Invalid arguments are rejected here, before any process is started.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias, TypeVar

from bench import blocking, bulk, cas, data_types, feed, isolation, profiler, web_calls
from bench.commit_calls import ROWS
from bench.compare import FIGURES
from bench.job_libraries.libraries import LIBRARIES, SETTINGS
from bench.rates import CASES
from bench.redis_clients import scenario
from bench.target import SYSTEMS
from kvnode.bench import keys
from kvnode.bench.workload import WORKLOADS
from kvnode.cli.load.commands import size_bytes

T = TypeVar("T")
Do: TypeAlias = Callable[[argparse.Namespace], int]
DEFAULT_WORKLOADS = ("put", "get", "a")
DEFAULT_IN_FLIGHT = (1, 16, 128, 1024)
DEFAULT_VALUE_BYTES = (100, 10 << 10)


def parser(does: Mapping[str, Do]) -> argparse.ArgumentParser:
    """Return the argument parser. `does` maps each command name to the function that runs it."""
    made = argparse.ArgumentParser(prog="python -m bench", description="Benchmark kvnode.")
    commands = made.add_subparsers(required=True, metavar="COMMAND")
    for name, (about, add) in _COMMANDS.items():
        command = commands.add_parser(name, help=about)
        command.set_defaults(do=does[name])
        add(command)
    return made


def _add_run(parser: argparse.ArgumentParser) -> None:
    _add_workload(parser)
    _add_target(parser)
    parser.add_argument(
        "--seeds", metavar="HOST:PORT,...", help="use this running cluster instead of starting one"
    )
    _add_output(parser)


def _add_compare(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("old", type=Path, metavar="OLD", help="the baseline checkout")
    parser.add_argument("new", type=Path, metavar="NEW", help="the changed checkout")
    parser.add_argument(
        "--only", type=_several(_word(FIGURES)), default=[*FIGURES], metavar=",".join(FIGURES)
    )
    parser.add_argument("--rounds", type=_positive, default=5, metavar="N")
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each measurement")
    _add_folder(parser)


def _add_rates(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("baseline", type=Path, metavar="OLD", help="the checkout to compare with")
    parser.add_argument(
        "--only", type=_several(_word(CASES)), default=[*CASES], metavar=",".join(CASES)
    )
    parser.add_argument("--rounds", type=_positive, default=21, metavar="N")
    parser.add_argument("--seconds", type=float, default=0.5, help="duration of each measurement")
    _add_folder(parser)


def _add_blocking(parser: argparse.ArgumentParser) -> None:
    calls = blocking.CALLS
    parser.add_argument(
        "--calls", type=_several(_word(calls)), default=calls, metavar=",".join(calls)
    )
    parser.add_argument(
        "--processes", type=_several(_positive), default=(1, 8, 32), metavar="N,..."
    )
    parser.add_argument(
        "--baseline", type=Path, nargs="+", default=[], metavar="OLD", help="other checkouts"
    )
    parser.add_argument("--no-etcd", action="store_true", help="leave etcd out")
    parser.add_argument("--keys", type=_positive, default=2000, metavar="N")
    parser.add_argument("--rounds", type=_positive, default=9, metavar="N")
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each measurement")
    _add_folder(parser)


def _add_page(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("files", nargs="+", type=Path, metavar="FILE")
    parser.add_argument("--to", type=Path, required=True, metavar="DIR")
    parser.add_argument("--readme", type=Path, metavar="FILE", help="update its headline table too")
    parser.add_argument("--recipes", type=Path, metavar="FILE", help="update its costs per job too")
    parser.add_argument(
        "--form", choices=("svg", "png"), default="svg", help="image format of the plots"
    )
    parser.add_argument(
        "--plots",
        type=_several(str),
        metavar="NAME,...",
        help="the plots to include (default: all)",
    )


def _add_top(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("files", nargs="+", type=Path, metavar="FILE")
    parser.add_argument("--limit", type=_positive, default=25, metavar="N")


def _add_start(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--nodes", type=_positive, default=5, metavar="N")
    parser.add_argument("--rounds", type=_positive, default=5, metavar="N")
    _add_folder(parser)


def _add_idle(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--sizes", type=_several(_positive), default=(3, 60), metavar="N,...")
    parser.add_argument("--idle", type=float, default=20.0, metavar="S", help="seconds to watch")
    parser.add_argument("--losses", type=_positive, default=4, metavar="N", help="nodes to lose")
    _add_folder(parser)


def _add_bulk(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("cases", nargs="+", choices=bulk.CASES)
    parser.add_argument("--keys", type=_positive, default=300_000, metavar="N")
    parser.add_argument("--value-bytes", type=_positive, default=100, metavar="N")
    parser.add_argument(
        "--siblings", type=int, default=0, metavar="N", help="further keys that have siblings"
    )
    parser.add_argument("--rate", type=float, default=0.0, help="gets per second meanwhile")
    parser.add_argument("--rounds", type=_positive, default=1, metavar="N")
    parser.add_argument("--baseline", type=Path, help="another checkout to compare with")
    parser.add_argument("--cache", type=Path, help="a directory that keeps the data between calls")
    _add_folder(parser)


def _add_space(parser: argparse.ArgumentParser) -> None:
    parts = ("removals", "damage", "overwrites", "list", "claim")
    parser.add_argument("--only", choices=parts, default=parts[0], help="what to measure")
    parser.add_argument("--megabytes", type=_positive, default=100, metavar="N", help="per node")
    parser.add_argument("--jobs", type=_positive, default=200_000, metavar="N", help="per queue")
    parser.add_argument("--nodes", type=_positive, default=3, metavar="N", help="for a queue")
    parser.add_argument(
        "--kvnode", default="", metavar="COMMAND", help="another release, for `overwrites`"
    )
    _add_folder(parser)


def _add_single(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--keys", type=_positive, default=100, metavar="N", help="operations of each kind per round"
    )
    parser.add_argument("--rounds", type=_positive, default=9, metavar="N")
    _add_folder(parser)


def _add_resp(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=_duration, default=1.0, help="duration of each run")
    parser.add_argument("--rounds", type=_positive, default=3, metavar="N")
    _add_folder(parser)


def _add_regions(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--keys", type=_positive, default=100_000, help="writes during the cut")
    _add_resp(parser)
    parser.set_defaults(rounds=5)


def _add_isolation(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--baseline", metavar="PATH", help="the kvnode command of another version")
    parser.add_argument(
        "--only",
        type=_several(_word(isolation.COMMANDS)),
        default=isolation.COMMANDS,
        metavar="COMMAND,...",
        help="the default is all",
    )
    _add_resp(parser)


def _add_web_calls(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--baseline",
        type=lambda text: Path(text) if text else None,
        metavar="CHECKOUT",
        help="alternate with the nodes and the client of this checkout",
    )
    parser.add_argument(
        "--calls",
        nargs="+",
        choices=web_calls.CALLS,
        default=[*web_calls.CALLS],
        metavar="CALL",
        help="measure only these, and the calls that they need: %(choices)s",
    )
    parser.add_argument("--callers", type=_several(_positive), default=(1, 50), metavar="N,...")
    parser.add_argument("--keys", type=_several(_positive), default=(1, 200), metavar="N,...")
    _add_resp(parser)
    parser.set_defaults(seconds=0.5, rounds=11)


def _add_commits(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--baseline", type=Path, metavar="CHECKOUT", help="compare with this checkout")
    add(
        "--only", type=_several(_word(ROWS)), default=[*ROWS], metavar="CALL,...",
        help=f"measure only these: {', '.join(ROWS)}",
    )  # fmt: skip
    add("--kills", type=_positive, metavar="N", help="count the runs that N kills tear instead")
    add("--nodes", type=int, choices=(3, 5), default=3, help="the cluster's size, for --kills")
    _add_resp(parser)
    parser.set_defaults(seconds=0.3, rounds=7)


def _add_shop(parser: argparse.ArgumentParser) -> None:
    parser.formatter_class = argparse.ArgumentDefaultsHelpFormatter
    add, faults = parser.add_argument, ("none", *scenario.FAULTS)
    add("--stores", nargs="+", choices=scenario.STORES, default=scenario.STORES, help="the stores")
    add("--faults", nargs="+", choices=faults, default=("none", "kill", "freeze"), help="the runs")
    add("--callers", type=_positive, default=50, metavar="N", help="concurrent requests")
    add("--processes", type=_positive, default=8, metavar="N", help="callers with blocking clients")
    add("--seconds", type=_duration, default=15.0, help="duration of each run")
    add("--timeout-s", type=_duration, default=10.0, help="for an operation with its retries")
    add("--down-after-ms", type=_positive, default=1_000, help="Sentinel's down-after-milliseconds")
    add("--json", type=Path, metavar="FILE", help="save the results")
    parser.set_defaults(dir=None)


def _add_job_libraries(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--settings", nargs="+", choices=SETTINGS, default=SETTINGS, help="the stores and faults")
    add("--jobs", type=_positive, default=3_000, metavar="N", help="jobs that are due at once")
    add("--quiet-s", type=_duration, default=45.0, help="how long to wait for the next job")
    _add_job_options(parser, [*LIBRARIES])


def _add_job_backlogs(parser: argparse.ArgumentParser) -> None:
    sizes = [500 << doublings for doublings in range(8)]
    parser.add_argument(
        "--sizes", type=_several(_positive), default=sizes, metavar="N,...", help="backlogs to try"
    )
    _add_job_options(parser, [name for name, each in LIBRARIES.items() if each.has_backlog_script])


def _add_job_recovery(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--tasks", type=_positive, default=500, metavar="N", help="delayed tasks to hand back")
    add("--json", type=Path, metavar="FILE", help="save the results")
    parser.set_defaults(dir=None)


def _add_job_options(parser: argparse.ArgumentParser, libraries: Sequence[str]) -> None:
    parser.formatter_class = argparse.ArgumentDefaultsHelpFormatter
    add = parser.add_argument
    add("--libraries", nargs="+", choices=libraries, default=libraries, help="the libraries")
    add("--socket-timeout-s", type=_duration, help="replaces redis-py's default socket_timeout")
    add("--json", type=Path, metavar="FILE", help="save the results")
    parser.set_defaults(dir=None)


def _add_feed(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--systems", type=_several(_word(feed.SYSTEMS)), default=["kvnode"], metavar="kvnode,etcd"
    )
    parser.add_argument(
        "--baseline", type=Path, metavar="CHECKOUT", help="compare Python calls per put with it"
    )
    parser.add_argument("--in-flight", type=_positive, default=128, metavar="N")
    parser.add_argument("--keys", type=_positive, default=10_000, metavar="N")
    _add_resp(parser)


def _add_cache(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--keys", type=_positive, default=20_000, metavar="N")
    parser.add_argument("--resident", type=_positive, default=1_000, help="keys that fit")
    parser.add_argument("--requests", type=_positive, default=24_000, metavar="N")
    parser.add_argument("--seconds", type=_duration, default=40.0, help="duration of each run")
    _add_folder(parser)


def _add_redis_clients(parser: argparse.ArgumentParser) -> None:
    parser.formatter_class = argparse.ArgumentDefaultsHelpFormatter
    add, usual = parser.add_argument, scenario.Plan()
    for name, known in (("stores", scenario.STORES), ("clients", scenario.CLIENTS)):
        add(f"--{name}", nargs="+", choices=known, default=known, help=f"the {name} to run")
    add("--fault", choices=scenario.FAULTS, default="kill", help="SIGKILL, SIGTERM or SIGSTOP")
    add("--failures", type=int, default=usual.failures, help="how many times a machine fails")
    add("--down-s", type=float, default=usual.down_s, help="how long it stays down at least")
    add("--callers", type=int, default=usual.callers, help="concurrent callers in each client")
    add("--pause-ms", type=int, default=usual.pause_ms, help="a caller's pause between writes")
    add("--timeout-s", type=float, default=usual.timeout_s, help="redis-py's socket timeout")
    add("--down-after-ms", type=int, default=1_000, help="Sentinel's down-after-milliseconds")
    add("--tls", action="store_true", help="connect to kvnode with TLS and a password")
    add("--libraries", type=Path, help="build the workers here, so that later runs start sooner")
    add("--json", type=Path, metavar="FILE", help="save the results")
    parser.set_defaults(dir=None)


def _add_overload(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("case", nargs="?", choices=["throttled", "busy-key"], default="throttled")
    parser.add_argument(
        "--callers",
        type=_positive,
        nargs="+",
        default=[4, 600],
        metavar="N",
        help="of the busy key",
    )
    parser.add_argument("--rounds", type=_positive, default=3, metavar="N", help="of the busy key")
    parser.add_argument("--run-ms", type=_duration, default=10.0, help="of every 100 ms")
    parser.add_argument("--writers", type=_positive, nargs="+", default=[200, 4_000], metavar="N")
    parser.add_argument("--clients", type=_positive, default=1, metavar="N")
    parser.add_argument("--seconds", type=_duration, default=15.0, help="duration of each run")
    _add_folder(parser)


def _add_sick(parser: argparse.ArgumentParser) -> None:
    _add_target(parser)
    parser.add_argument(
        "--only", type=_several(str), default=(), metavar="SICKNESS,...", help="the default is all"
    )
    parser.add_argument("--rounds", type=_positive, default=1, metavar="N")
    parser.add_argument("--rate", type=_duration, default=300.0, help="operations per second")
    parser.add_argument("--seconds", type=_duration, default=6.0, help="duration of each run")
    parser.add_argument(
        "--keys", type=_positive, default=600_000, help="keys that a node has to catch up with"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the results")


def _add_scale_out(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--sizes", type=_several(_positive), default=(12, 24), metavar="N,...")
    parser.add_argument("--in-flight", type=_positive, default=16, metavar="N", help="per node")
    parser.add_argument("--seconds", type=_duration, default=4.0, help="duration of each run")
    parser.add_argument("--rounds", type=_positive, default=3, metavar="N")
    _add_folder(parser)


def _add_saturation(parser: argparse.ArgumentParser) -> None:
    _add_scale_out(parser)
    parser.set_defaults(sizes=(12,), in_flight=256)


def _add_types(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--members",
        type=_positive,
        default=1_000_000,
        metavar="N",
        help="members of each large key, and visitors of the HyperLogLog",
    )
    parser.add_argument(
        "--only",
        type=_several(_word(data_types.PARTS)),
        default=data_types.DEFAULT_PARTS,
        metavar=",".join(data_types.PARTS),
    )
    parser.add_argument(
        "--commands", type=_positive, default=200, metavar="N", help="commands of a kind per round"
    )
    parser.add_argument("--rounds", type=_positive, default=5, metavar="N")
    _add_folder(parser)


def _add_tables(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--records", type=_positive, default=1_000_000, metavar="N", help="in the table"
    )
    parser.add_argument("--rounds", type=_positive, default=40, metavar="N", help="of eight calls")
    _add_folder(parser)


def _add_every_call(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--members", type=_several(_positive), default=(13, 3100), metavar="N,...")
    parser.add_argument("--only", default="", metavar="REGEX", help="the calls that match this")
    parser.add_argument("--rounds", type=_positive, default=3, metavar="N")
    _add_folder(parser)


def _add_removals(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--members", type=_positive, default=100_000, metavar="N", help="members of each key"
    )
    parser.add_argument(
        "--only", default="", metavar="TEXT", help="the removals whose names contain this"
    )
    _add_folder(parser)


def _add_cas(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--systems",
        type=_several(_word(cas.SYSTEMS)),
        default=("kvnode",),
        metavar=",".join(cas.SYSTEMS),
    )
    parser.add_argument("--callers", type=_several(_positive), default=(1, 50), metavar="N,...")
    parser.add_argument("--seconds", type=_duration, default=2.0, help="duration of each run")
    parser.add_argument(
        "--warm",
        type=float,
        default=1.0,
        help="seconds of warm-up for each store; Cassandra gets at least 30, unless this is 0",
    )
    parser.add_argument("--rounds", type=_positive, default=3, metavar="N")
    _add_folder(parser)


def _add_workload(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("workload")
    one_of = ",".join(WORKLOADS)
    group.add_argument(
        "--workload", type=_several(_word(WORKLOADS)), default=DEFAULT_WORKLOADS, metavar=one_of
    )
    group.add_argument(
        "--draw",
        choices=keys.DISTRIBUTIONS,
        help="key distribution (default: depends on the workload)",
    )
    group.add_argument(
        "--in-flight", type=_several(_positive), default=DEFAULT_IN_FLIGHT, metavar="N,..."
    )
    group.add_argument(
        "--value-bytes", type=_several(size_bytes), default=DEFAULT_VALUE_BYTES, metavar="N,..."
    )
    group.add_argument(
        "--keys",
        type=_positive,
        metavar="N",
        help="number of keys (default: 10,000, or fewer for large values)",
    )
    group.add_argument(
        "--rate", type=float, metavar="N", help="fixed rate in ops/s (default: closed loop)"
    )
    group.add_argument("--seconds", type=float, default=5.0, help="duration of each measured run")
    group.add_argument(
        "--warm",
        type=float,
        default=2.0,
        help="seconds of warm-up before each run; 0 also skips the warm-up of a JVM",
    )
    group.add_argument("--rounds", type=_positive, default=3, metavar="N")
    group.add_argument("--seed", type=int, default=1)
    group.add_argument(
        "--processes", type=_positive, default=1, help="number of load generator processes"
    )
    group.add_argument(
        "--generator",
        choices=("ours", "own"),
        default="ours",
        help="ours: each store's Python client; own: each store's native benchmark tool",
    )
    group.add_argument("--loop", choices=("uvloop", "asyncio"), default="uvloop")
    group.add_argument(
        "--silence-ms",
        type=float,
        help="how long kvclient waits for a node before it tries another; raise it on a busy "
        "machine",
    )


def _add_target(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("stores")
    group.add_argument(
        "--systems",
        type=_several(_word(SYSTEMS)),
        default=("kvnode",),
        metavar=",".join(SYSTEMS),
        help="the stores to measure, one after the other",
    )
    group.add_argument(
        "--nodes", type=_positive, default=3, metavar="N", help="number of kvnode nodes"
    )
    group.add_argument(
        "--durability",
        choices=("synced", "defaults"),
        default="synced",
        help="synced: sync each write before acknowledging it; defaults: each store's "
        "default settings",
    )
    group.add_argument("--dir", type=Path, help="parent directory for temporary data")


def _add_failover(parser: argparse.ArgumentParser) -> None:
    _add_target(parser)
    parser.add_argument("--rate", type=float, default=500.0, help="operations per second")
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--kill-after", type=float, default=10.0, metavar="SECONDS")
    parser.add_argument(
        "--in-flight", type=_positive, metavar="N", help="limit on concurrent operations"
    )
    parser.add_argument("--keys", type=_positive, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=_positive, default=1, metavar="N")
    parser.add_argument(
        "--json",
        type=Path,
        metavar="FILE",
        help="save the full results; compressed if FILE ends in .gz",
    )


def _add_scale(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--keys", type=_several(_positive), default=[100_000, 1_000_000], metavar="N,..."
    )
    parser.add_argument(
        "--workload",
        choices=("get", "range"),
        default="get",
        help="range puts all keys in one collection",
    )
    parser.add_argument("--value-bytes", type=size_bytes, default=100, metavar="N")
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each run")
    parser.add_argument("--rounds", type=_positive, default=5, metavar="N")
    parser.add_argument(
        "--starts",
        type=int,
        default=3,
        metavar="N",
        help="number of restarts, each with and without cache warm-up",
    )
    parser.add_argument("--seed", type=int, default=1)
    _add_folder(parser)


def _add_output(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("output")
    group.add_argument("--cpu", action="store_true", help="show CPU time per operation")
    group.add_argument(
        "--json",
        type=Path,
        metavar="FILE",
        help="save the full results; compressed if FILE ends in .gz",
    )
    group.add_argument(
        "--profile",
        type=Path,
        metavar="DIR",
        help="profile all processes with py-spy and write the profiles here",
    )
    group.add_argument("--profile-format", choices=tuple(profiler.SUFFIX), default="raw")


def _several(one: Callable[[str], T]) -> Callable[[str], list[T]]:
    def parse(text: str) -> list[T]:
        return [one(part) for part in text.split(",")]

    return parse


def _positive(text: str) -> int:
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, not {text}")
    return number


def _duration(text: str) -> float:
    seconds = float(text)
    if not 0 < seconds < math.inf:
        raise argparse.ArgumentTypeError(f"must be a positive number of seconds, not {text}")
    return seconds


def _word(known: Sequence[str] | dict[str, Any]) -> Callable[[str], str]:
    def read(text: str) -> str:
        if text not in known:
            raise argparse.ArgumentTypeError(f"must be one of {', '.join(known)}, not {text}")
        return text

    return read


def _add_folder(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--dir", type=Path, help="parent directory for temporary data")
    parser.add_argument(
        "--json",
        type=Path,
        metavar="FILE",
        help="save the full results; compressed if FILE ends in .gz",
    )


_COMMANDS: Mapping[str, tuple[str, Callable[[argparse.ArgumentParser], None]]] = {
    "run": ("measure throughput and latency of one or more stores", _add_run),
    "compare": ("compare the performance of two checkouts", _add_compare),
    "rates": ("compare the rates of the basic calls with another checkout's", _add_rates),
    "blocking": ("measure processes with blocking clients, beside etcd", _add_blocking),
    "failover": ("kill a node of each store under load", _add_failover),
    "scale": ("measure reads with more keys, and after a restart", _add_scale),
    "scale-out": ("compare one large cluster with separate small ones", _add_scale_out),
    "saturation": ("compare their CPU time per operation under full load", _add_saturation),
    "start": ("measure the time from `kvnode up` to the first put", _add_start),
    "idle": ("measure the startup and idle cost of clusters, and lose nodes", _add_idle),
    "bulk": ("measure counts, backups, joins and refills of filled nodes", _add_bulk),
    "space": ("measure how the disk space of removed data returns", _add_space),
    "single": ("measure each kind of operation with one request in flight", _add_single),
    "cas": ("measure compare-and-set on one key, with one caller and with many", _add_cas),
    "isolation": ("measure what isolation costs Redis commands", _add_isolation),
    "web-calls": ("compare the calls of a web request with a put or a get", _add_web_calls),
    "commits": ("time scripts and transactions, or count those that kills tear", _add_commits),
    "shop": ("run a shop's requests while a node fails, beside Sentinel", _add_shop),
    "feed": ("measure the cost, throughput and delay of the change feed", _add_feed),
    "cache": ("compare the hit rate of eviction with that of Redis", _add_cache),
    "overload": ("measure nodes with a CPU quota, or a busy key", _add_overload),
    "sick": ("compare the latency with a sick node and with a dead one", _add_sick),
    "regions": ("measure two regions, without and with a delay between them", _add_regions),
    "resp": ("measure redis-benchmark on kvnode, beside kvclient and Redis", _add_resp),
    "redis-clients": ("run Redis libraries while nodes fail, beside Sentinel", _add_redis_clients),
    "job-libraries": ("run a backlog of jobs through each job library", _add_job_libraries),
    "job-backlogs": ("find the largest backlog that a job library can take", _add_job_backlogs),
    "job-recovery": ("time Celery and rq after a freeze, and Celery's stop", _add_job_recovery),
    "types": ("measure large sorted sets, typed writes and HyperLogLogs", _add_types),
    "removals": ("measure removals of many members, and the next calls", _add_removals),
    "every-call": ("rank all data calls by their cost in plain calls", _add_every_call),
    "tables": ("measure a table's writes and pages against plain calls", _add_tables),
    "page": ("generate a Markdown page with plots from result files", _add_page),
    "top": ("list the most expensive functions in raw profiles", _add_top),
}
