"""COMMAND and the HELP subcommands, which describe the command table.

Cluster clients find a command's keys with COMMAND, and redis-cli builds its help from COMMAND DOCS.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from kvnode.core.ring.rights import Role
from kvnode.redis.execution.rights import key_uses
from kvnode.redis.execution.table import (
    COMMANDS,
    NO_KEYS,
    SUBCOMMANDS,
    Allowed,
    Availability,
    Command,
    Roles,
    all_commands,
    command,
)
from kvnode.redis.protocol.arguments import syntax_error
from kvnode.redis.protocol.patterns import Pattern
from kvnode.redis.protocol.replies import CommandError, Members, Reply, Status
from kvnode.redis.state.session import Session

_NAMES_MAX = 1_024
"""The most commands that one request may ask about, and the length limit of its pattern."""
_GROUPS = {
    "client": "connection",
    "cluster": "cluster",
    "connection": "connection",
    "counters": "string",
    "diagnostics": "server",
    "introspection": "server",
    "pubsub": "pubsub",
    "scripts": "scripting",
    "sentinel": "sentinel",
    "server": "server",
    "strings": "string",
    "transactions": "transactions",
}
"""Redis's name for the commands of each module. Those of all other modules are "generic"."""
_CATEGORIES = {
    "connection": "@connection",
    "generic": "@keyspace",
    "pubsub": "@pubsub",
    "scripting": "@scripting",
    "string": "@string",
    "transactions": "@transaction",
}
_SERVED_ONLY = "It knows only the commands that kvnode serves."


@command(
    "COMMAND",
    -1,
    differences=f"{_SERVED_ONLY} It gives no tips, because any node serves any key, and only the "
    "flags and categories that apply to kvnode.",
)
def describe_all(_: Session, __: list[bytes]) -> Reply:
    """Describe all commands."""
    return [_info(name) for name in _top_names()]


@command("COMMAND COUNT", 2, differences=_SERVED_ONLY)
def count(_: Session, __: list[bytes]) -> Reply:
    """Return the number of commands."""
    return len(_top_names())


@command("COMMAND INFO", -2, differences="As COMMAND.")
def describe(_: Session, arguments: list[bytes]) -> Reply:
    """Describe the named commands."""
    names = _requested(arguments)
    infos = {name: _info(name) for name in dict.fromkeys(names) if _members(name)}
    return [infos.get(name) for name in names]


@command("COMMAND DOCS", -2, differences=f"{_SERVED_ONLY} It does not name a command's options.")
def docs(_: Session, arguments: list[bytes]) -> Reply:
    """Return the documentation of the named commands."""
    names = dict.fromkeys(_requested(arguments))
    return {name.lower(): _docs(name) for name in names if _members(name)}


@command("COMMAND LIST", -2, differences=_SERVED_ONLY)
def list_names(_: Session, arguments: list[bytes]) -> Reply:
    """Return the names of the commands."""
    names = sorted({*_top_names(), *map(_name, all_commands())})
    if len(arguments) > 2:
        if len(arguments) != 5 or arguments[2].upper() != b"FILTERBY":
            raise syntax_error()
        names = _filtered(names, arguments[3].upper(), arguments[4])
    return [name.lower() for name in names]


@command("COMMAND GETKEYS", -3, differences=_SERVED_ONLY)
def get_keys(_: Session, arguments: list[bytes]) -> Reply:
    """Return the keys among a command's arguments."""
    return _with_keys(arguments[2:]).keys.of(arguments[2:])


@command(
    "COMMAND GETKEYSANDFLAGS",
    -3,
    differences="The flags describe the rights that the command needs for each key.",
)
def get_keys_and_flags(session: Session, arguments: list[bytes]) -> Reply:
    """Return the keys among a command's arguments, and how it uses them."""
    found = _with_keys(arguments[2:])
    uses = key_uses(session, found, arguments[2:])
    return [[key, _key_flags(found, use.roles)] for use in uses for key in use.keys]


@command("ACL HELP", 2)
@command("CLIENT HELP", 2)
@command("CLUSTER HELP", 2)
@command("COMMAND HELP", 2)
@command("CONFIG HELP", 2)
@command("LATENCY HELP", 2)
@command("MEMORY HELP", 2)
@command("PUBSUB HELP", 2)
@command("SCRIPT HELP", 2)
@command("SENTINEL HELP", 2)
@command("SLOWLOG HELP", 2)
def help_(_: Session, arguments: list[bytes]) -> Reply:
    """List the subcommands."""
    name = arguments[0].upper()
    lines = [f"{name.decode()} <subcommand> [<argument> ...]. kvnode serves these subcommands:"]
    for second, each in sorted(SUBCOMMANDS[name].items()):
        lines += (second.decode(), f"    {_summary(each)}")
    return [Status(line) for line in lines]


def _top_names() -> list[bytes]:
    return sorted({*COMMANDS, *SUBCOMMANDS})


def _name(each: Command) -> bytes:
    return each.name.replace(" ", "|").encode()


def _requested(arguments: list[bytes]) -> list[bytes]:
    if len(arguments) - 2 > _NAMES_MAX:
        raise CommandError(f"at most {_NAMES_MAX:,} commands can be named")
    return [each.upper() for each in arguments[2:]] or _top_names()


def _own(name: bytes) -> Command | None:
    """Return the row with a name such as GET or CLIENT|ID. CLIENT itself has none."""
    first, bar, second = name.partition(b"|")
    return SUBCOMMANDS.get(first, {}).get(second) if bar else COMMANDS.get(name)


def _members(name: bytes) -> list[Command]:
    """Return the row with a name, followed by the rows of its subcommands."""
    own = _own(name)
    return ([own] if own else []) + list(SUBCOMMANDS.get(name, {}).values())


def _filtered(names: list[bytes], kind: bytes, value: bytes) -> list[bytes]:
    if kind == b"MODULE":
        return []
    if kind == b"ACLCAT":
        category = "@" + value.decode(errors="replace").lower()
        return [name for name in names if category in _categories(name)]
    if kind != b"PATTERN":
        raise syntax_error()
    if len(value) > _NAMES_MAX:
        raise CommandError(f"the pattern must be at most {_NAMES_MAX:,} bytes")
    pattern = Pattern(value.lower())
    return [name for name in names if pattern.matches(name.lower())]


def _with_keys(arguments: list[bytes]) -> Command:
    """Return the row for a complete command that has keys."""
    name = arguments[0].upper()
    if name in SUBCOMMANDS and len(arguments) > 1:
        name += b"|" + arguments[1].upper()
    if (found := _own(name)) is None:
        raise CommandError("Invalid command specified")
    if found.keys == NO_KEYS:
        raise CommandError("The command has no key arguments")
    if len(arguments) != found.arity and not len(arguments) >= -found.arity > 0:
        raise CommandError("Invalid number of arguments specified for command")
    return found


def _group(name: bytes) -> str:
    family = _members(name.partition(b"|")[0])
    handler = next(each.handler for each in family if each.handler is not help_)
    return _GROUPS.get(handler.__module__.rpartition(".")[2], "generic")


def _summary(each: Command) -> str:
    return (each.handler.__doc__ or "").partition("\n")[0]


def _flags(name: bytes) -> list[str]:
    if _group(name) == "pubsub":
        return ["pubsub"]
    if (own := _own(name)) is None:
        return []
    if Role.WRITE in own.roles or name.startswith(b"FLUSH"):
        return ["write"]
    if own.roles or own.availability is Availability.ALL_PARTITIONS:
        return ["readonly"]
    return ["no_auth"] if Allowed.BEFORE_AUTH in own.allowed else []


def _categories(name: bytes) -> list[str]:
    access = [{"write": "@write", "readonly": "@read"}.get(flag) for flag in _flags(name)]
    return [each for each in (*access, _CATEGORIES.get(_group(name))) if each]


def _statuses(words: Iterable[str]) -> Members:
    return Members(map(Status, words))


def _key_flags(each: Command, roles: Roles) -> Members:
    if _group(_name(each)) == "pubsub":
        return _statuses(["not_key"])
    if Role.WRITE not in roles:
        return _statuses(["RO"] if each.is_metadata else ["RO", "access"])
    return _statuses(["RW", "access", "update"] if Role.READ in roles else ["RW", "update"])


def _key_specifications(each: Command) -> Iterator[dict[str, Any]]:
    def specification(roles: Roles, begin: int | str, kind: str, **find: int) -> dict[str, Any]:
        by_word = {"type": "keyword", "spec": {"keyword": begin, "startfrom": 1}}
        by_index = {"type": "index", "spec": {"index": begin}}
        return {
            "flags": _key_flags(each, roles),
            "begin_search": by_word if isinstance(begin, str) else by_index,
            "find_keys": {"type": kind, "spec": find},
        }

    keys, (first, others) = each.routing, each.key_roles
    ranges = [(first, keys.first, keys.last)] if keys.first else []
    if first != others and keys.last != keys.first:
        ranges = [(first, keys.first, keys.first), (others, keys.first + 1, keys.last)]
    for roles, start, end in ranges:
        last = end if end < 0 else end - start
        yield specification(roles, start, "range", lastkey=last, keystep=keys.step, limit=0)
    if keys.count_at:
        yield specification(others, keys.count_at, "keynum", keynumidx=0, firstkey=1, keystep=1)
    if keys.keyword:
        yield specification(others, keys.keyword, "range", lastkey=-1, keystep=1, limit=2)


def _info(name: bytes) -> list[Any]:
    own = _own(name)
    return [
        name.lower(),
        own.arity if own else -2,
        _statuses(_flags(name) + (["movablekeys"] if own and own.keys.find else [])),
        *(own.routing[:3] if own else (0, 0, 0)),
        _statuses(_categories(name)),
        Members(),
        Members(_key_specifications(own) if own else ()),
        [_info(_name(each)) for each in SUBCOMMANDS.get(name, {}).values()],
    ]


def _docs(name: bytes) -> dict[str, Any]:
    own = _own(name)
    summary = f"{_summary(own)} {own.differences}".strip() if own else "A group of subcommands."
    entry: dict[str, Any] = {"summary": summary, "group": _group(name)}
    if name in SUBCOMMANDS:
        entry["subcommands"] = {
            _name(each).lower(): _docs(_name(each)) for each in SUBCOMMANDS[name].values()
        }
    elif own and (arguments := _arguments(own)):
        entry["arguments"] = arguments
    return entry


def _arguments(each: Command) -> list[dict[str, Any]]:
    """Return the arguments as far as the table knows them, for the hints of redis-cli."""
    places = range(len(each.name.split()), abs(each.arity))
    keys = each.keys._replace(find=None).of([b"%d" % place for place in range(abs(each.arity))])
    has_two = each.key_roles.first != each.key_roles.others
    arguments: list[dict[str, Any]] = [
        {"name": "key", "type": "key", "key_spec_index": int(has_two and place > each.keys.first)}
        if b"%d" % place in keys
        else {"name": "argument", "type": "string"}
        for place in places
    ]
    if each.arity < 0:
        flags = _statuses(["optional", "multiple"])
        arguments.append({"name": "argument", "type": "string", "flags": flags})
    return arguments
