"""The words of `python -m bench`.

Decides what each command understands, and its defaults; what is wrong usage is refused here, before
anything starts. Held by tests/unit/bench/test_main.py. Leaves out what is done: bench/__main__.py.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias, TypeVar

from bench import profiler
from bench.compare import FIGURES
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
    """Return what reads the words; `does` is told for each command by its name."""
    made = argparse.ArgumentParser(prog="python -m bench", description="Measure the store.")
    commands = made.add_subparsers(required=True, metavar="COMMAND")
    for name, (about, add) in _COMMANDS.items():
        command = commands.add_parser(name, help=about)
        command.set_defaults(do=does[name])
        add(command)
    return made


def _add_run(parser: argparse.ArgumentParser) -> None:
    _add_workload(parser)
    _add_target(parser)
    parser.add_argument("--seeds", metavar="HOST:PORT,...", help="measure this cluster instead")
    _add_output(parser)


def _add_compare(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("old", type=Path, metavar="OLD", help="a checkout")
    parser.add_argument("new", type=Path, metavar="NEW", help="another")
    parser.add_argument(
        "--only", type=_several(_word(FIGURES)), default=[*FIGURES], metavar=",".join(FIGURES)
    )
    parser.add_argument("--rounds", type=_positive, default=5, metavar="N")
    parser.add_argument("--seconds", type=float, default=2.0, help="of each figure and round")
    _add_folder(parser)


def _add_page(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("files", nargs="+", type=Path, metavar="FILE")
    parser.add_argument("--to", type=Path, required=True, metavar="DIR")
    parser.add_argument("--form", choices=("svg", "png"), default="svg", help="of the plots")


def _add_top(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("files", nargs="+", type=Path, metavar="FILE")
    parser.add_argument("--limit", type=_positive, default=25, metavar="N")


def _add_start(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--nodes", type=_positive, default=5, metavar="N")
    parser.add_argument("--rounds", type=_positive, default=5, metavar="N")
    _add_folder(parser)


def _add_workload(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("workload")
    one_of = ",".join(WORKLOADS)
    group.add_argument(
        "--workload", type=_several(_word(WORKLOADS)), default=DEFAULT_WORKLOADS, metavar=one_of
    )
    group.add_argument("--draw", choices=keys.DISTRIBUTIONS, help="default: the workload's own")
    group.add_argument(
        "--in-flight", type=_several(_positive), default=DEFAULT_IN_FLIGHT, metavar="N,..."
    )
    group.add_argument(
        "--value-bytes", type=_several(size_bytes), default=DEFAULT_VALUE_BYTES, metavar="N,..."
    )
    group.add_argument("--keys", type=_positive, metavar="N", help="10,000; fewer if large")
    group.add_argument("--rate", type=float, metavar="N", help="a second; default: closed loop")
    group.add_argument("--seconds", type=float, default=5.0, help="of each measured run")
    group.add_argument("--warm", type=float, default=2.0, help="seconds before each, unmeasured")
    group.add_argument("--rounds", type=_positive, default=3, metavar="N")
    group.add_argument("--seed", type=int, default=1)
    group.add_argument("--processes", type=_positive, default=1, help="of the load generator")
    group.add_argument(
        "--generator",
        choices=("ours", "own"),
        default="ours",
        help="ours by each store's Python client, or the program that comes with each",
    )
    group.add_argument("--loop", choices=("uvloop", "asyncio"), default="uvloop")
    group.add_argument(
        "--silence-ms",
        type=float,
        help="after which our client asks another node; raise it where the machine is busy",
    )


def _add_target(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("stores")
    group.add_argument(
        "--systems",
        type=_several(_word(SYSTEMS)),
        default=("kvnode",),
        metavar=",".join(SYSTEMS),
        help="they take turns",
    )
    group.add_argument("--nodes", type=_positive, default=3, metavar="N", help="of ours")
    group.add_argument(
        "--durability",
        choices=("synced", "defaults"),
        default="synced",
        help="what is answered has been synced, or each store as it comes",
    )
    group.add_argument("--dir", type=Path, help="where their data lives meanwhile")


def _add_failover(parser: argparse.ArgumentParser) -> None:
    _add_target(parser)
    parser.add_argument("--rate", type=float, default=500.0, help="operations a second")
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--kill-after", type=float, default=10.0, metavar="SECONDS")
    parser.add_argument("--in-flight", type=_positive, metavar="N", help="at most")
    parser.add_argument("--keys", type=_positive, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=_positive, default=1, metavar="N")
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="keep everything here; .gz: compressed"
    )


def _add_scale(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--keys", type=_several(_positive), default=[100_000, 1_000_000], metavar="N,..."
    )
    parser.add_argument(
        "--workload", choices=("get", "range"), default="get", help="range: all are one collection"
    )
    parser.add_argument("--value-bytes", type=size_bytes, default=100, metavar="N")
    parser.add_argument("--seconds", type=float, default=3.0, help="of each run")
    parser.add_argument("--rounds", type=_positive, default=5, metavar="N")
    parser.add_argument("--starts", type=int, default=3, metavar="N", help="of either kind")
    parser.add_argument("--seed", type=int, default=1)
    _add_folder(parser)


def _add_growth(parser: argparse.ArgumentParser) -> None:
    _add_workload(parser)
    group = parser.add_argument_group("sizes")
    group.add_argument("--sizes", type=_several(_positive), default=(3, 5, 9), metavar="N,...")
    group.add_argument("--idle", type=float, default=5.0, help="seconds each is watched idle")
    group.add_argument("--ring", type=_positive, default=1000, metavar="N", help="nodes of a ring")
    group.add_argument(
        "--partitions", type=_several(_positive), default=(4096, 16384), metavar="N,..."
    )
    group.add_argument("--dir", type=Path, help="where their data lives meanwhile")
    _add_output(parser)
    parser.set_defaults(workload=["put", "get"], in_flight=[128, 1024], value_bytes=[100])


def _add_output(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("output")
    group.add_argument("--cpu", action="store_true", help="show CPU time per operation")
    group.add_argument(
        "--json", type=Path, metavar="FILE", help="keep everything here; .gz: compressed"
    )
    group.add_argument("--profile", type=Path, metavar="DIR", help="sample all with py-spy")
    group.add_argument("--profile-format", choices=tuple(profiler.SUFFIX), default="raw")


def _several(one: Callable[[str], T]) -> Callable[[str], list[T]]:
    def parse(text: str) -> list[T]:
        return [one(part) for part in text.split(",")]

    return parse


def _positive(text: str) -> int:
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError(f"a number from 1 up, not {text}")
    return number


def _word(known: Sequence[str] | dict[str, Any]) -> Callable[[str], str]:
    def read(text: str) -> str:
        if text not in known:
            raise argparse.ArgumentTypeError(f"one of {', '.join(known)}, not {text}")
        return text

    return read


def _add_folder(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--dir", type=Path, help="where their data lives meanwhile")
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="keep everything here; .gz: compressed"
    )


_COMMANDS: Mapping[str, tuple[str, Callable[[argparse.ArgumentParser], None]]] = {
    "run": ("start stores, load them, and measure them", _add_run),
    "compare": ("measure two checkouts in turn", _add_compare),
    "failover": ("kill a node of each store under load", _add_failover),
    "scale": ("read from more and more keys, and after starts", _add_scale),
    "growth": ("measure clusters of several sizes", _add_growth),
    "start": ("measure from `kvnode up` to the first put", _add_start),
    "page": ("make a page with plots of results in JSON", _add_page),
    "top": ("list the costliest functions of raw profiles", _add_top),
}
