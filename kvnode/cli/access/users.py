"""`kvnode user list`, `add`, `alter` and `remove`: manages users and their permissions.

A password is never a command-line argument, which other users of the machine could read. The
permissions given to `alter` replace all of the user's existing permissions.
"""

from __future__ import annotations

import getpass
import json
import sys
from collections.abc import Collection

import kvclient
from kvnode.cli import argument_types, terminal, unconfirmed
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.errors import CommandError, UsageError
from kvproto.text.formatting import printable

_ROLES = ("read", "write", "admin")


def show(arguments: Arguments) -> int:
    """List the users."""
    with target.client(arguments) as client:
        users = client.users()
    if arguments.json:
        listed = [
            {
                "name": user.name,
                "password": user.has_password,
                "rights": [
                    {"role": one.role, "keyspace": one.keyspace, "prefix": _text(one.prefix)}
                    for one in user.rights
                ],
            }
            for user in users
        ]
        print(json.dumps(listed, indent=2))
        return 0
    rows = [
        [
            user.name,
            "yes" if user.has_password else "-",
            ", ".join(map(right_text, user.rights)) or "-",
        ]
        for user in users
    ]
    terminal.table(("user", "password", "may"), rows)
    return 0


def add(arguments: Arguments) -> int:
    """Create a user."""
    rights = _rights(arguments)
    if not rights and not arguments.no_rights:
        raise UsageError(
            f"specify the permissions of {arguments.name}: --read, --write, --admin or --no-rights"
        )
    with target.client(arguments) as client:
        password = _password(arguments.name) if arguments.password else None
        result = client.create_user(
            arguments.name, password=password, rights=rights, timeout=arguments.timeout
        )
        _report_rights(arguments.name, rights, client.topology.keyspaces)
    unconfirmed.report(result, f"{arguments.name} may be unable to log in there")
    return 0


def alter(arguments: Arguments) -> int:
    """Change a user's permissions or password."""
    if arguments.password and arguments.no_password:
        raise UsageError("--password and --no-password cannot be combined")
    rights = _rights(arguments) or ([] if arguments.no_rights else None)
    if rights is None and not arguments.password and not arguments.no_password:
        raise UsageError(
            "nothing to change: pass --read, --write, --admin, --no-rights, --password or "
            "--no-password"
        )
    with target.client(arguments) as client:
        password = _password(arguments.name) if arguments.password else None
        password = "" if arguments.no_password else password
        result = client.alter_user(
            arguments.name, password=password, rights=rights, timeout=arguments.timeout
        )
        status = unconfirmed.report_revocation(
            result,
            f"updated user {arguments.name}",
            "the old password and rights may still work there",
        )
        if rights is not None:
            _report_rights(arguments.name, rights, client.topology.keyspaces)
    return status


def remove(arguments: Arguments) -> int:
    """Remove a user."""
    with target.client(arguments) as client:
        result = client.remove_user(arguments.name, timeout=arguments.timeout)
    return unconfirmed.report_revocation(
        result, f"removed user {arguments.name}", f"{arguments.name} may still log in there"
    )


def _report_rights(name: str, rights: list[kvclient.Right], keyspaces: Collection[str]) -> None:
    """Print the rights that were granted, with a note for each keyspace that does not exist."""
    granted = f"may {', '.join(map(right_text, rights))}" if rights else "has no rights"
    print(f"{name} {granted}")
    for keyspace in dict.fromkeys(right.keyspace for right in rights):
        if keyspace and keyspace not in keyspaces:
            note = f"keyspace {keyspace!r} does not exist; the right applies once it is created"
            print(f"kvnode: note: {note}", file=sys.stderr)


def _rights(arguments: Arguments) -> list[kvclient.Right]:
    rights = []
    for role in _ROLES:
        for place in getattr(arguments, role) or ():
            if len(place) > 2:
                raise UsageError(f"--{role} takes at most a keyspace and a prefix")
            # Reject an empty argument, so that an unset shell variable cannot grant more access
            # than intended.
            if "" in place:
                what, scope = ("prefix", "keys") if place[0] else ("keyspace name", "keyspaces")
                raise UsageError(f"--{role}: the {what} is empty; omit it to grant all {scope}")
            keyspace, prefix = [*place, None, ""][:2] if len(place) < 2 else place
            literal = argument_types.key(prefix or "")
            rights.append(kvclient.Right(role, keyspace, literal))  # type: ignore[arg-type]
    return rights


def _password(name: str) -> str:
    """Prompt twice for a new password, or read the first line of piped standard input."""
    if not sys.stdin.isatty():
        password = sys.stdin.readline().rstrip("\r\n")
    else:
        password = getpass.getpass(f"password for {name}: ")
        if getpass.getpass("repeat the password: ") != password:
            raise CommandError("the passwords do not match; nothing was changed")
    if not password:
        raise CommandError("no password given on standard input")
    return password


def right_text(right: kvclient.Right) -> str:
    """Return a right in words, such as "read in carts"."""
    where = right.keyspace or ("the whole cluster" if right.role == "admin" else "all keyspaces")
    below = f" below {printable(_text(right.prefix).encode())}" if right.prefix else ""
    return f"{right.role} in {where}{below}"


def _text(prefix: str | bytes) -> str:
    return prefix if isinstance(prefix, str) else prefix.decode(errors="backslashreplace")
