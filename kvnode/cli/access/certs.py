"""`kvnode certs`: the certificates of a cluster, its authority's first.

Laws: what is good stays, so that the command may be run again at any time; nobody's secret is
written over. Held by tests/unit/cli/access/test_certs.py, tests/cluster/test_secured.py.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from kvnode.cli.access.authority import KEY, Authority, node, user
from kvnode.cli.arguments import Arguments
from kvnode.cli.common_flags import DEFAULT_DATA
from kvnode.cli.errors import CommandError
from kvnode.runtime.lifecycle import cluster_key
from kvnode.runtime.settings import config
from kvnode.storage.durable import write_file
from kvproto.tls import ADMIN, AUTHORITY

_FILE = "cluster.toml"
_FOLDER = "certs"
_DAYS_LEFT = 30
"""With fewer a certificate is made anew."""
_CLUSTER = re.compile(r"^[ \t]*\[[ \t]*cluster[ \t]*\][^\n]*$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Issued:
    """One who has a certificate now."""

    name: str
    file: Path
    ends: datetime
    is_new: bool


def certs(arguments: Arguments) -> int:
    """Make what is missing, or near its end."""
    home = arguments.data or (Path() if Path(_FILE).exists() else DEFAULT_DATA)
    was_open = is_open(home)
    issued = issue(
        home,
        users=arguments.user,
        nodes=dict(arguments.node),
        also=arguments.also,
        days=arguments.days,
        is_renewing=arguments.renew,
    )
    for each in issued:
        print(f"{each.file}  until {each.ends:%Y-%m-%d}{'  new' if each.is_new else ''}")
    print(f"{home / KEY} signs them: it stays on this machine, and in your backups")
    if was_open:
        print(f"{home / _FILE} names them: every node speaks TLS alone from its next start on")
    return 0


def is_open(home: Path) -> bool:
    """Say whether the cluster of a folder speaks in clear. Raises: CommandError."""
    if not (home / _FILE).exists():
        raise CommandError(
            f"no {_FILE} in {home}, which would say who needs certificates: write one with your "
            "nodes (`kvnode config --defaults` shows how), or begin with `kvnode up`"
        )
    return config.load_members(home / _FILE).certs is None


def issue(
    home: Path,
    *,
    users: Iterable[str] = (),
    nodes: Mapping[str, str] | None = None,
    also: Iterable[str] = (),
    days: int = 365,
    is_renewing: bool = False,
) -> list[Issued]:
    """See that all nodes of a folder's cluster.toml have certificates, and its administrator.

    Args:
        home: the folder.
        users: further ones.
        nodes: further ones, which are to join, and their addresses.
        also: other hosts by which clients reach the nodes.
        days: for which new ones are good.
        is_renewing: whether all get new ones.

    Raises: CommandError, ConfigError.
    """
    members = config.load_members(home / _FILE)
    folder = home / (members.certs or _FOLDER)
    authority = Authority(home, folder)
    if not authority.is_there:
        authority.create(members.name)
    cluster_key.create(home, [each.id for each in members.nodes])
    places = {each.id: each.address for each in members.nodes} | dict(nodes or {})
    everyone = [node(name, (_host(place), *also)) for name, place in places.items()]
    everyone += [user(name) for name in sorted({ADMIN, *users, *_known(folder, places)})]
    issued = []
    for whose in everyone:
        is_new = is_renewing or not authority.is_good(whose, days=min(_DAYS_LEFT, days // 3))
        if is_new:
            authority.sign(whose, days=days)
        found = authority.certificate(whose)
        assert found is not None
        ends: datetime = found.not_valid_after_utc
        issued.append(Issued(whose.name, folder / f"{whose.name}.crt", ends, is_new))
    if members.certs is None:
        _name_folder(home / _FILE)
    return issued


def _known(folder: Path, nodes: Mapping[str, str]) -> Iterator[str]:
    """Yield the users who have certificates there already."""
    for file in folder.glob("*.crt"):
        if file.name != AUTHORITY and file.stem not in nodes and file.with_suffix(".key").exists():
            yield file.stem


def _host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def _name_folder(file: Path) -> None:
    """Have a cluster.toml name the certificates, and stay as it is otherwise."""
    text, line = file.read_text("utf-8-sig"), f'certs = "{_FOLDER}"'
    if _CLUSTER.search(text):
        text = _CLUSTER.sub(lambda found: f"{found[0]}\n{line}", text, count=1)
    else:
        text = f"{text.rstrip()}\n\n[cluster]\n{line}\n"
    config.parse(text, str(file))
    write_file(file, text)
