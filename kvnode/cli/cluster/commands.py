"""The options of the commands that start, stop and inspect a cluster."""

from __future__ import annotations

import signal

from kvnode.cli import common_flags as flags
from kvnode.cli.argument_types import (
    Parser,
    address,
    delay_ms,
    integer,
    path,
    peer,
    regions,
    seeds,
    signal_number,
)
from kvnode.cli.arguments import Command

_BASE_PORT = 7001
_WAITING = """\
The command waits until the nodes serve requests. If one is still catching up a few seconds
later, the command succeeds with a warning. `kvnode wait-converged` waits for the rest."""
_REPLACES = "This replaces an earlier partition or isolation. Clients still reach every node."


def _up(parser: Parser) -> None:
    flags.local(parser)
    parser.add_argument(
        "--nodes", type=integer("a whole number of nodes", 1, flags.NODES_MAX), metavar="N",
        help="create a cluster with this many nodes (default: use ./cluster.toml, or 5 nodes)",
    )  # fmt: skip
    parser.add_argument(
        "--regions", type=regions(flags.NODES_MAX), metavar="NAME=N,…",
        help="create a cluster with N nodes in each region, whose links can be cut and delayed",
    )  # fmt: skip
    parser.add_argument(
        "--delay-ms", type=delay_ms, metavar="MS", help="the delay between regions, each way"
    )
    parser.add_argument("--config", type=path, metavar="F", help="create a cluster from this file")
    parser.add_argument(
        "--base-port", type=integer("a port", 1, 64_000), metavar="P",
        help=f"node i of a new cluster gets port P+i-1 (default: {_BASE_PORT})",
    )  # fmt: skip
    parser.add_argument(
        "--memory", action="store_true",
        help="create a cluster that keeps its data only in memory: up to 1 GiB per node, or "
            "memory_store_bytes in cluster.toml",
    )  # fmt: skip
    parser.add_argument("--detach", action="store_true", help="exit when all nodes serve requests")
    parser.epilog = _WAITING


def _serve(parser: Parser) -> None:
    parser.add_argument("--node", required=True, metavar="ID", help="the id of the node to run")
    parser.add_argument(
        "--config",
        type=path,
        metavar="F",
        help="the path of cluster.toml; cluster.key must be in the same directory",
    )
    parser.add_argument(
        "--join", type=seeds, metavar="HOST:PORT,…",
        help="write cluster.toml from the cluster of these nodes, and wait for `kvnode add`",
    )  # fmt: skip
    parser.add_argument(
        "--address",
        type=address,
        metavar="A",
        help="with --join: the address at which other nodes reach this node",
    )
    parser.add_argument(
        "--data", type=path, metavar="DIR", help="the node's data directory (default: .kvnode/ID)"
    )
    parser.add_argument(
        "--listen",
        type=address,
        metavar="A",
        help="listen on this address instead of the node's advertised address",
    )
    parser.add_argument(
        "--peer", type=peer, action="append", default=[], metavar="ID=HOST:PORT",
        help="connect to this peer at a different address; may be repeated",
    )  # fmt: skip
    parser.add_argument(
        "--insecure", action="store_true",
        help="allow plaintext on an address that other machines can reach: anyone who can "
            "connect can read and write all data",
    )  # fmt: skip
    parser.add_argument(
        "--log", choices=("text", "json", "none"), default="text",
        help="the log format on standard output; json is one object per line (default: text)",
    )  # fmt: skip
    parser.add_argument(
        "--restored", action="store_true",
        help="confirm that this data directory was restored or moved here, and that the "
            "original node is permanently gone",
    )  # fmt: skip


def _status(parser: Parser) -> None:
    flags.cluster(parser)
    parser.add_argument(
        "--json", action="store_true",
        help="print JSON in a stable format; the fields of an unreachable node are null",
    )  # fmt: skip
    parser.add_argument(
        "--check", action="store_true",
        help="exit with status 1 if a partition lacks a quorum, data is lost, or one machine "
            "needlessly holds a write quorum",
    )  # fmt: skip
    parser.add_argument(
        "--can-stop", nargs="+", action="extend", metavar="NODE",
        help="exit with status 1 if a partition would lack a quorum without these nodes",
    )  # fmt: skip


def _nodes(parser: Parser) -> None:
    flags.local(parser)
    parser.add_argument("ids", nargs="+", metavar="ID", help="node ids, such as n1 n2")


def _nodes_or_all(parser: Parser) -> None:
    flags.local(parser)
    parser.add_argument("ids", nargs="*", metavar="ID", help="node ids (default: all nodes)")


def _start(parser: Parser) -> None:
    _nodes(parser)
    parser.epilog = _WAITING


def _logs(parser: Parser) -> None:
    _nodes_or_all(parser)
    parser.add_argument(
        "-n", "--tail", type=integer("a whole number of lines", 0, 1_000_000), metavar="N",
        help="print only the last N lines (default: all since each log was last rotated)",
    )  # fmt: skip
    parser.add_argument("-f", "--follow", action="store_true", help="print new lines until Ctrl-C")


def _isolate(parser: Parser) -> None:
    _nodes(parser)
    parser.epilog = _REPLACES


def _partition(parser: Parser) -> None:
    flags.local(parser)
    parser.add_argument(
        "groups", nargs="+", metavar="GROUP",
        help="the sides, such as n1,n2 n3,n4,n5, where a node on no side is isolated; or one "
            "shape: halves, bridge, ring or isolated",
    )  # fmt: skip
    parser.epilog = _REPLACES


def _slow(parser: Parser) -> None:
    flags.local_node(parser)
    parser.add_argument(
        "ms", type=delay_ms, metavar="MS", help="the milliseconds each way; 0 ends the delay"
    )


def _kill(parser: Parser) -> None:
    _nodes(parser)
    parser.add_argument(
        "--signal", type=signal_number, default=signal.SIGKILL, metavar="NAME",
        help="KILL (default), TERM, STOP, CONT …",
    )  # fmt: skip


def _region(parser: Parser) -> None:
    flags.local(parser)
    parser.add_argument("name", metavar="NAME", help="a region")


def _region_delay(parser: Parser) -> None:
    _region(parser)
    parser.add_argument("ms", type=delay_ms, metavar="MS", help="the milliseconds each way")


def _config(parser: Parser) -> None:
    parser.add_argument(
        "--defaults",
        action="store_true",
        help="print every setting with its unit, default and effect",
    )
    parser.add_argument(
        "--key", type=path, metavar="DIR",
        help="create DIR/cluster.key, which every machine of a new cluster needs",
    )  # fmt: skip
    parser.add_argument(
        "--of", type=seeds, metavar="HOST:PORT",
        help="print the current configuration of this node's cluster as a cluster.toml",
    )  # fmt: skip
    parser.add_argument(
        "--check", type=path, metavar="FILE",
        help="validate this cluster.toml as `kvnode serve` would, without starting anything",
    )  # fmt: skip
    parser.add_argument(
        "--node", metavar="ID",
        help="with --check: check only this node's address, certificate and data directory",
    )  # fmt: skip
    parser.add_argument(
        "--insecure", action="store_true",
        help="with --check: allow plaintext on addresses that other machines can reach",
    )  # fmt: skip


COMMANDS = {
    "up": Command("Start a cluster on this machine, or its stopped nodes.", "cluster.up:up", _up),
    "down": Command("Stop all nodes of a cluster on this machine.", "cluster.up:down", flags.local),
    "start": Command("Start stopped nodes.", "cluster.nodes:start", _start),
    "restart": Command(
        "Stop nodes gracefully, all at once, and start them again.", "cluster.nodes:restart", _start
    ),
    "kill": Command("Send a signal to nodes.", "cluster.nodes:kill", _kill),
    "logs": Command("Print the logs of nodes on this machine.", "cluster.logs:logs", _logs),
    "fault pause": Command(
        "Suspend nodes, as if their machines hung.", "cluster.faults:pause", _nodes
    ),
    "fault resume": Command("Resume paused nodes.", "cluster.faults:resume", _nodes_or_all),
    "fault isolate": Command(
        "Cut nodes off from all other nodes.", "cluster.faults:isolate", _isolate
    ),
    "fault partition": Command(
        "Split the network between the nodes.", "cluster.faults:partition", _partition
    ),
    "fault slow": Command(
        "Delay a node's traffic with the other nodes.", "cluster.faults:slow", _slow
    ),
    "fault wipe": Command("Kill nodes and delete their data.", "cluster.faults:wipe", _nodes),
    "fault heal": Command("End all pauses and network faults.", "cluster.faults:heal", flags.local),
    "region cut": Command(
        "Cut off a region of a cluster on this machine.", "cluster.faults:cut_region", _region
    ),
    "region heal": Command(
        "Reconnect the regions that were cut off.", "cluster.faults:heal_regions", flags.local
    ),
    "region delay": Command(
        "Delay a region of a cluster on this machine.", "cluster.faults:delay_region", _region_delay
    ),
    "serve": Command("Run one node in the foreground.", "cluster.serve:serve", _serve),
    "status": Command(
        "Show each node's state, records and disk usage.", "cluster.status:status", _status
    ),
    "ring": Command(
        "Show how partitions are assigned to nodes.", "cluster.status:ring", flags.cluster
    ),
    "config": Command(
        "Print or check the settings, or create a cluster.key.", "cluster.serve:config", _config
    ),
}
