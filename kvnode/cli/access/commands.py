"""The options of `kvnode certs` and `kvnode user`."""

from __future__ import annotations

import argparse
import re
from contextlib import suppress
from ipaddress import ip_address

from kvnode.cli import common_flags as flags
from kvnode.cli.argument_types import (
    Parser,
    integer,
    path,
    peer,
)
from kvnode.cli.arguments import Command
from kvproto.transport.tls import NODE_DOMAIN, PLAIN_USER

_HOST = re.compile(r"(\*\.)?[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*")


def user(text: str) -> str:
    """Parse a user's name."""
    if not PLAIN_USER.fullmatch(text):
        what = 'a name of letters, digits and "_.@-"'
        shown = re.sub("(?s):.+", ":***", text)  # It may be NAME:PASSWORD.
        raise argparse.ArgumentTypeError(f"expected {what}, got {shown!r}")
    return text


def host(text: str) -> str:
    """Parse a host name, which may start with `*.`, or an IP address."""
    with suppress(ValueError):
        return str(ip_address(text.removeprefix("[").removesuffix("]")))
    name = ""
    with suppress(UnicodeError):
        name = text.removesuffix(".").encode("idna").decode()
    if not _HOST.fullmatch(name):
        raise argparse.ArgumentTypeError(
            f"expected a host name or an IP address, without a port, got {text!r}"
        )
    # Nodes verify each other by such names, so one could pose as another.
    if name.lower().endswith(NODE_DOMAIN):
        raise argparse.ArgumentTypeError(f"names that end in {NODE_DOMAIN} are reserved")
    return name


def _certs(parser: Parser) -> None:
    parser.add_argument(
        "--data", type=path, metavar="DIR",
        help="the directory of cluster.toml (default: the current one, unless it has none or "
        "its cluster runs in .kvnode)",
    )  # fmt: skip
    parser.add_argument(
        "--user", type=user, action="append", default=[], metavar="NAME",
        help="also issue a certificate for this user; may be repeated",
    )  # fmt: skip
    parser.add_argument(
        "--node", type=peer, action="append", default=[], metavar="ID=HOST:PORT",
        help="also issue a certificate for this node, which will join; may be repeated",
    )  # fmt: skip
    parser.add_argument(
        "--also", type=host, action="append", default=[], metavar="HOST",
        help="add a name or address at which clients reach the nodes; may be repeated",
    )  # fmt: skip
    parser.add_argument(
        "--days", type=integer("a whole number of days", 1, 3_650), default=365, metavar="N",
        help="the lifetime of new and renewed certificates (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument(
        "--renew", action="store_true",
        help="renew every certificate, not only those that expire soon",
    )  # fmt: skip
    parser.add_argument(
        "--rotate", choices=("start", "switch", "finish"), metavar="STEP",
        help="replace the certificate authority (CA) in three steps: start, switch, then "
            "finish; copy the files after each step",
    )  # fmt: skip


def _listing(parser: Parser) -> None:
    flags.cluster(parser)
    parser.add_argument("--json", action="store_true", help="print JSON in a stable format")


def _named(parser: Parser) -> None:
    flags.cluster(parser)
    parser.add_argument("name", type=user, metavar="NAME", help="the user's name")
    flags.timeout(parser, 10.0)


def _settings(parser: Parser) -> None:
    _named(parser)
    for role in ("read", "write"):
        parser.add_argument(
            f"--{role}", nargs="*", action="append", metavar=("KEYSPACE", "PREFIX"),
            help=f"may {role} all keyspaces, one KEYSPACE, or its keys with one PREFIX; "
            "repeat the option for more",
        )  # fmt: skip
    parser.add_argument(
        "--admin", nargs="?", action="append", const=[], type=lambda name: [name],
        metavar="KEYSPACE",
        help="may administer, read and write the whole cluster, or one KEYSPACE; may be repeated",
    )  # fmt: skip
    parser.add_argument(
        "--no-rights", action="store_true", help="no access to any data, as for a metrics scraper"
    )
    parser.add_argument(
        "--password", action="store_true",
        help="prompt for a password, or read it from a pipe; without one, the user needs a "
            "certificate",
    )  # fmt: skip


def _alter(parser: Parser) -> None:
    _settings(parser)
    parser.add_argument("--no-password", action="store_true", help="remove the password")


COMMANDS = {
    "certs": Command("Issue, renew and verify TLS certificates.", "access.certs:certs", _certs),
    "user list": Command("List the users and their permissions.", "access.users:show", _listing),
    "user add": Command("Create a user.", "access.users:add", _settings),
    "user alter": Command("Change a user's permissions or password.", "access.users:alter", _alter),
    "user remove": Command("Delete a user.", "access.users:remove", _named),
}
