"""Finds the nodes and users ("holders") whose certificates `kvnode certs` manages.

Nodes, users and the certificate authority share one directory, in which each name has a .crt and a
.key file. A name is therefore refused if its files would collide with another holder's, even if
only on a case-insensitive file system. An existing certificate keeps the identity written in it,
whatever its file name.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from kvnode.cli.access.authority import KEY, NEXT_KEY, Holder, node, user
from kvnode.cli.errors import CommandError
from kvnode.lifecycle import cluster_key
from kvnode.runtime.access.certificate_checks import describe, identity, read_certificates
from kvnode.runtime.settings.toml import NODE_ID
from kvproto.transport.tls import ADMIN, AUTHORITY, NODE_URI, PLAIN_USER, USER_URI


def find_holders(
    home: Path,
    folder: Path,
    *,
    nodes: Mapping[str, str],
    users: Iterable[str],
    also: Sequence[str],
) -> list[Holder]:
    """Return the given nodes and users, `admin`, and all others with a certificate and a key.

    Args:
        home: The directory of cluster.toml.
        folder: The directory of certificates, which need not exist.
        nodes: The address of each node.
        users: The names of users.
        also: Further hosts of every node.

    Raises:
        CommandError: A name is invalid, reserved or taken.
    """
    reserved = {Path(name).stem for name in (AUTHORITY, KEY, NEXT_KEY)}
    if folder.resolve() == home.resolve():
        reserved.add(Path(cluster_key.FILE).stem)
    files = {file.name for file in folder.glob("[!.]*") if file.suffix in (".crt", ".key")}
    present = {Path(name).stem for name in files}
    wanted = [user(ADMIN), *(node(name, (_host(at), *also)) for name, at in nodes.items())]
    wanted += map(user, users)
    holders: dict[str, Holder] = {}
    for holder in wanted:
        _check_name(holder, reserved, present, holders)
        holders[holder.name] = holder
    for name in present - reserved - holders.keys():
        if {f"{name}.crt", f"{name}.key"} <= files:
            holders[name] = _holder_in(folder / f"{name}.crt", also)
    order = {name: place for place, name in enumerate(nodes)}
    return sorted(
        holders.values(),
        key=lambda one: (order.get(one.name, len(order)), not one.is_node, one.name),
    )


def _check_name(
    holder: Holder, reserved: set[str], present: set[str], others: Mapping[str, Holder]
) -> None:
    name, refusal = holder.name, f"cannot issue a certificate for {describe(holder.uri)}"
    if holder.is_node and not NODE_ID.allows(name):
        raise CommandError(f'{refusal}: an id has up to 64 letters, digits and "_.-"')
    if not PLAIN_USER.fullmatch(name):
        raise CommandError(f'{refusal}: a name has up to 64 letters, digits and "_.@-"')
    if name in reserved or (name.lower() in reserved and name not in present):
        raise CommandError(f"{refusal}: the name is reserved for the cluster's own files")
    if name in others and others[name].uri != holder.uri:
        raise CommandError(f"{refusal}: {name}.crt is for {describe(others[name].uri)}")
    # Skip the check for names that differ only in case if the files already exist.
    if name in present:
        return
    for other in sorted({*present, *others} - {name}):
        if other.lower() == name.lower():
            raise CommandError(
                f"{refusal}: {name}.crt and {other}.crt are the same file where case is ignored"
            )


def _holder_in(file: Path, also: Sequence[str]) -> Holder:
    """Return the node or user that a certificate file identifies. An unreadable file is reported
    later, during verification.
    """
    uri = ""
    with suppress(OSError, ValueError):
        uri = identity(read_certificates(file)[0])
    hosts = node(uri.removeprefix(NODE_URI), also).hosts if uri.startswith(NODE_URI) else ()
    return Holder(file.stem, uri or USER_URI + file.stem, hosts)


def _host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")
