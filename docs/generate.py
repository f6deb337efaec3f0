#!/usr/bin/env python3
"""Generates the pages in docs/reference from the source; `--check` fails if one is out of date.

Run it with `python3 dev.py docs`. The pages come from kvclient's docstrings, the CLI's argument
parsers, the settings tables, the constants and the table of Redis commands. For the metrics, it
starts a temporary node on loopback and reads its /metrics. The output is the same on every
supported version of Python. Name pages, such as redis.md, to generate only those.
"""

from __future__ import annotations

import argparse
import ast
import dataclasses
import enum
import inspect
import json
import re
import ssl
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from http.client import HTTPSConnection
from itertools import pairwise
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

import kvclient
import kvclient.merges
import kvclient.testing
from kvclient import bounds
from kvnode.cli.commands import ALIASES, GROUPS, all_parsers
from kvnode.core import constants
from kvnode.core.settings import Limits
from kvnode.redis.commands import catalog
from kvnode.redis.execution.refusals import REFUSED
from kvnode.redis.execution.table import Command, all_commands
from kvnode.redis.typed.keys import REPLY_MEMBERS_MAX, TYPED_KEY_BYTES_MAX
from kvnode.runtime.settings import keys, toml
from kvproto.parts import PART_BYTES

REFERENCE = Path(__file__).resolve().parent / "reference"
NOTICE = "<!-- Generated from the source by `python3 dev.py docs`. Do not edit. -->"

Blocks = Iterator[str]
"""Markdown paragraphs, headings, tables and code blocks."""

# ---- Markdown ------------------------------------------------------------------------------------

SECTION = re.compile(r"^(Args|Attributes|Raises|Returns|Yields):\s*(.*)", re.DOTALL)
ATTRIBUTES = re.compile(r"^Attributes:((?:\n    .*)+)", re.MULTILINE)


def one_line(text: str) -> str:
    """Join the lines of a text, and escape what Markdown would read as HTML or emphasis."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = [re.sub(r"([<*])", r"\\\1", part) for part in parts[::2]]
    return "`".join(parts)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table."""
    cells = [[one_line(cell).replace("|", r"\|") for cell in row] for row in (header, *rows)]
    lines = [f"| {' | '.join(row)} |" for row in cells]
    return "\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]])


def docstring_blocks(docstring: str | None) -> Blocks:
    """Convert a Google-style docstring to Markdown."""
    for paragraph in filter(None, re.split(r"\n\n+", inspect.cleandoc(docstring or ""))):
        if section := SECTION.match(paragraph):
            heading, body = section.groups()
            entries = re.split(r"\n    (?=\S)", body)
            if heading in ("Returns", "Yields") or ":" not in entries[0]:
                yield f"**{heading}:** {one_line(body)}"
                continue
            items = [re.sub(r"^([\w*, .]+):", r"`\1`:", entry) for entry in entries]
            yield f"**{heading}:**"
            yield "\n".join(f"- {one_line(item)}" for item in items)
        elif paragraph.startswith("    "):
            yield f"```python\n{textwrap.dedent(paragraph)}\n```"
        else:
            yield "\n".join(map(one_line, re.split(r"\n(?=- )", paragraph)))


def amount(value: object, unit: str = "") -> str:
    """Format a number for a reader, with sizes in binary units."""
    if not isinstance(value, int | float):
        return str(value)
    if unit == "bytes":
        for power, name in ((30, "GiB"), (20, "MiB"), (10, "KiB")):
            if value and value % (1 << power) == 0:
                return f"{int(value) >> power:,} {name}"
    return f"{int(value) if value == int(value) else value:,} {unit}".strip()


# ---- the Python API ------------------------------------------------------------------------------

MAIN_CLASSES = (
    "Client", "SessionClient", "Keyspace", "Collection", "TypedKeyspace", "TypedCollection",
    "RemoteHash", "RemoteSet", "RemoteSortedSet", "RemoteHyperLogLog", "RemoteList", "Session",
    "Listing", "Lease",
)  # fmt: skip
CONSTRUCTED_BY_USERS = ("Client", "Cluster", "TLS")


def signature(name: str, function: Callable[..., object]) -> str:
    """Return a function's signature without `self`, as a code block."""
    found = inspect.signature(function)
    words: list[str] = []
    for each in (one for one in found.parameters.values() if one.name not in ("self", "cls")):
        if each.kind is each.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        stars = "*" if each.kind is each.VAR_POSITIONAL else ""
        stars = "**" if each.kind is each.VAR_KEYWORD else stars
        is_plain = each.default is None or type(each.default) in (bool, int)
        is_plain |= isinstance(each.default, bytes | float | str)
        default = f" = {each.default!r}" if is_plain or each.default == () else " = ..."
        default = "" if each.default is each.empty else default
        words.append(f"{stars}{each.name}: {each.annotation}{default}")
    result = "" if function.__name__ == "__init__" else f" -> {found.return_annotation}"
    prefix = "async " if inspect.iscoroutinefunction(function) else ""
    line = f"{prefix}{name}({', '.join(words)}){result}"
    if len(line) > 100:
        line = "\n".join([f"{prefix}{name}(", *(f"    {word}," for word in words), f"){result}"])
    return f"```python\n{line}\n```"


def public_members(cls: type) -> dict[str, Any]:
    """Return the public methods and properties that kvnode's own classes give to `cls`."""
    members = {
        name: member
        for base in reversed(cls.__mro__)
        if base.__module__.startswith(("kvclient", "kvproto"))
        for name, member in vars(base).items()
    }
    unwrapped = {name: getattr(member, "__func__", member) for name, member in members.items()}
    return {
        name: member
        for name, member in sorted(unwrapped.items())
        if not name.startswith("_") and (inspect.isfunction(member) or isinstance(member, property))
    }


def class_definition(cls: type) -> ast.ClassDef:
    """Return the syntax tree of a class.

    `inspect.getsource` cannot find kvclient's public classes, whose `__module__` is the package.
    """
    (definition,) = (
        statement
        for name, module in list(sys.modules.items())
        if name.startswith(("kvclient", "kvproto")) and vars(module).get(cls.__name__) is cls
        for statement in ast.parse(inspect.getsource(module)).body
        if isinstance(statement, ast.ClassDef) and statement.name == cls.__name__
    )
    return definition


def field_docs(cls: type) -> dict[str, tuple[str, str]]:
    """Return the annotation (or enum value) and the docstring of each public field of a class."""
    definition = class_definition(cls)
    section = ATTRIBUTES.search(inspect.cleandoc(cls.__doc__ or ""))
    entries = re.split(r"\n    (?=\S)", section[1])[1:] if section else []
    described = {
        name: text
        for names, _, text in (entry.partition(":") for entry in entries)
        for name in names.split(", ")
    }
    fields = {}
    for statement, following in pairwise([*definition.body, ast.Pass()]):
        if isinstance(statement, ast.AnnAssign):
            name, kind = ast.unparse(statement.target), ast.unparse(statement.annotation)
        elif isinstance(statement, ast.Assign) and issubclass(cls, enum.Enum):
            name, kind = ast.unparse(statement.targets[0]), ast.unparse(statement.value)
        else:
            continue
        if not name.startswith("_") and not kind.startswith(("ClassVar", "InitVar")):
            doc = ast.literal_eval(following.value) if isinstance(following, ast.Expr) else ""
            fields[name] = kind, described.get(name, doc)
    return fields


def without_attributes(cls: type) -> str:
    """Return the docstring of a class without the section that `field_docs` reads."""
    return ATTRIBUTES.sub("", inspect.cleandoc(cls.__doc__ or "")).strip()


def class_blocks(cls: type, home_of: Mapping[object, type]) -> Blocks:
    """Describe a class. `home_of` gives the class under which a shared method is described."""
    yield f"### {cls.__name__}"
    if cls.__name__ in CONSTRUCTED_BY_USERS:
        yield signature(cls.__name__, inspect.getattr_static(cls, "__init__"))
    fields = field_docs(cls)
    yield from docstring_blocks(without_attributes(cls) if fields else cls.__doc__)
    if fields:
        yield "**Values:**" if issubclass(cls, enum.Enum) else "**Fields:**"
        yield "\n".join(
            f"- `{name}` (`{kind}`){doc and ': ' + one_line(doc)}"
            for name, (kind, doc) in fields.items()
        )
    members = public_members(cls)
    shared = {name: home_of.get(member, cls) for name, member in members.items()}
    links = [
        f"[`{name}`](#{home.__name__.lower()}{name})"
        for name, home in shared.items()
        if home is not cls
    ]
    if links:
        yield f"It also has {', '.join(links)}."
    for name, member in members.items():
        if shared[name] is cls:
            yield f"#### {cls.__name__}.{name}"
            if isinstance(member, property):
                assert member.fget is not None
                yield f"Property of type `{member.fget.__annotations__['return']}`."
            else:
                yield signature(name, member)
            yield from docstring_blocks(member.__doc__)


def python_page() -> Blocks:
    """Describe the public names of kvclient."""
    yield "# Python API"
    yield (
        "This page lists the public classes of `kvclient`. The [client guide](../use/client.md) "
        "shows how to use them. The exceptions are in [Errors](errors.md), and the fields of "
        "`Bounds` are in [Limits](limits.md#client-settings)."
    )
    classes: dict[str, type] = {name: getattr(kvclient, name) for name in kvclient.__all__}
    main = [classes.pop(name) for name in MAIN_CLASSES]
    home_of: dict[object, type] = {}
    for cls in sorted(main, key=lambda cls: (cls is not kvclient.Keyspace, len(cls.__mro__))):
        home_of = dict.fromkeys(public_members(cls).values(), cls) | home_of
    yield "## Clients, keyspaces and collections"
    for cls in main:
        yield from class_blocks(cls, home_of)
    yield "## asyncio"
    yield (
        "Each async class has the methods of its synchronous counterpart, with the same arguments. "
        "Await the methods that send requests, and iterate over scans with `async for`."
    )
    twins = [name for name in MAIN_CLASSES if classes.pop(f"Async{name}", None)]
    rows = [(f"`Async{name}`", f"[`{name}`](#{name.lower()})") for name in twins]
    yield table(("async class", "counterpart"), rows)
    yield "## Results and options"
    for cls in classes.values():
        if not issubclass(cls, kvclient.KVError | kvclient.Bounds):
            yield from class_blocks(cls, {})
    yield "## kvclient.merges"
    yield from docstring_blocks(kvclient.merges.__doc__)
    for name, function in vars(kvclient.merges).items():
        if name in kvclient.merges.__all__:
            yield f"### {name}"
            yield signature(name, function)
            yield from docstring_blocks(function.__doc__)
    yield "## kvclient.testing"
    yield "[Chaos testing](../use/chaos.md) shows how to test a program against a real cluster."
    yield from class_blocks(kvclient.testing.Cluster, {})
    yield from class_blocks(kvclient.testing.Coordinator, {})


def errors_page() -> Blocks:
    """Describe the exceptions of kvclient."""
    exported = [getattr(kvclient, name) for name in kvclient.__all__]
    errors = [cls for cls in exported if kvclient.KVError in cls.__mro__[1:]]
    yield "# Errors"
    yield (
        "These are the exceptions of `kvclient`. All of them derive from [`KVError`](#kverror). "
        "[Other languages](../use/other-languages.md) lists the gRPC status codes, and "
        "[Troubleshooting](../operate/troubleshooting.md) explains common messages."
    )
    yield (
        "The table shows the usual `outcome` and `retry_safe` of each class. An individual error "
        "can differ, so read these attributes from the exception that you catch."
    )
    rows = [
        (
            f"[`{cls.__name__}`](#{cls.__name__.lower()})",
            *(
                ("depends on the failed keys",) * 2
                if cls is kvclient.PartialFailure
                else (f"`{cls.default_outcome}`", f"`{cls.default_retry_safe}`")
            ),
        )
        for cls in errors
    ]
    yield table(("exception", "`outcome`", "`retry_safe`"), rows)
    for cls in (kvclient.KVError, *errors):
        yield f"## {cls.__name__}"
        yield from docstring_blocks(cls.__doc__)


# ---- the CLI -------------------------------------------------------------------------------------


def argument_name(action: argparse.Action) -> str:
    """Return an argument as it appears in a usage line, without brackets."""
    if isinstance(action.metavar, tuple):
        names = action.metavar
        nested = (
            f"[{' ['.join(names)}{']' * len(names)}" if action.nargs == "*" else " ".join(names)
        )
        return " ".join([*action.option_strings, nested])
    choices = "|".join(map(str, action.choices or ()))
    value = str(action.metavar or choices or action.dest.upper())
    if not action.option_strings:
        return value + " …" * (action.nargs in ("*", "+"))
    flags = ", ".join(action.option_strings)
    if action.nargs == 0:
        return flags
    return f"{flags} [{value}]" if action.nargs == "?" else f"{flags} {value}"


def command_blocks(name: str, parser: argparse.ArgumentParser) -> Blocks:
    """Describe one command. This avoids `format_help`, whose output depends on Python's version."""
    actions = parser._actions  # noqa: SLF001 (argparse has no public way to list them)
    shown = [each for each in actions if each.dest != "help" and each.help != argparse.SUPPRESS]
    shown.sort(key=lambda each: bool(each.option_strings))
    words = [
        f"[{argument_name(each)}]" if each.nargs in ("?", "*") else argument_name(each)
        for each in shown
        if each.required or not each.option_strings
    ]
    usage = parser.usage or " ".join(["%(prog)s", *words, "[OPTIONS]"])
    yield f"### kvnode {name}"
    yield f"```text\n{usage % {'prog': parser.prog}}\n```"
    yield one_line(parser.description or "")
    if aliases := [f"`{alias}`" for alias, command in ALIASES.items() if command == name]:
        yield f"Aliases: {', '.join(aliases)}."
    rows = [(f"`{argument_name(each)}`", (each.help or "") % vars(each)) for each in shown]
    yield table(("argument", "meaning"), rows)
    if parser.epilog:
        yield f"```text\n{parser.epilog.strip(chr(10)) % {'prog': parser.prog}}\n```"


def cli_page() -> Blocks:
    """Describe every command."""
    yield "# CLI reference"
    yield (
        "This page has the same content as `kvnode COMMAND --help`. The [CLI guide](../use/cli.md) "
        "explains the conventions and the exit statuses."
    )
    rows = [
        (heading, ", ".join(f"[`{name}`](#kvnode-{name.replace(' ', '-')})" for name in names))
        for heading, names in GROUPS.items()
    ]
    yield table(("task", "commands"), rows)
    parsers = all_parsers()
    for heading, names in GROUPS.items():
        yield f"## {heading}"
        for name in names:
            yield from command_blocks(name, parsers[name])


# ---- configuration, limits and metrics -----------------------------------------------------------


def setting_row(setting: toml.Setting) -> tuple[str, ...]:
    """Describe one setting of cluster.toml."""
    if setting.default is toml.REQUIRED:
        default = "required"
    elif setting.default is None:
        default = setting.derived_default or "none"
    else:
        default = f"`{json.dumps(setting.default)}`"
        if setting.unit == "bytes":
            default += f" ({amount(setting.default, 'bytes')})"
    allowed = setting.kind.words + (f" ({setting.unit})" if setting.unit else "")
    return f"`{setting.key}`", default, allowed, setting.doc


def configuration_page() -> Blocks:
    """Describe every setting of cluster.toml."""
    yield "# Configuration"
    yield (
        "These are the settings of cluster.toml. `kvnode config --defaults` prints them as a "
        "commented file. [Deployment](../operate/deployment.md#changing-the-configuration) "
        "explains which ones you can change later."
    )
    sections = {
        "[cluster]": keys.CLUSTER,
        "[[node]]": keys.NODE,
        "[region.NAME]": keys.REGION,
        "[keyspace.NAME]": keys.KEYSPACE,
        "[limits]": keys.LIMITS,
    }
    for heading, settings in sections.items():
        yield f"## `{heading}`"
        yield table(("setting", "default", "allowed values", "meaning"), map(setting_row, settings))
    yield "A node refuses to start unless its limits satisfy these rules:"
    yield "\n".join(
        f"- `{rule.larger}` is at least {rule.times} times `{rule.smaller}`; {rule.otherwise}."
        for rule in keys.RATIOS
    )


def limits_page() -> Blocks:
    """List the limits that an application or an operator can run into."""
    yield "# Limits"
    yield "## Data and cluster limits"
    yield "The [configuration reference](configuration.md) lists the limits that you can adjust."
    (value,) = (each for each in dataclasses.fields(Limits) if each.name == "value_bytes")
    limits = (
        ("Key size; in a collection, its name plus the key", constants.KEY_BYTES_MAX, "bytes"),
        ("Value size in one request, by default (`value_bytes`)", value.default, "bytes"),
        ("Highest allowed `value_bytes`", value.metadata["high"], "bytes"),
        ("Size of the parts into which kvclient splits a larger value", PART_BYTES, "bytes"),
        ("Siblings of one key", constants.SIBLINGS_MAX, ""),
        ("Total size of all siblings of one key", constants.RECORD_BYTES_MAX, "bytes"),
        ("Writers that one counter tracks at a time", constants.COUNTER_WRITERS_MAX, ""),
        ("TTL of a value written by kvclient", bounds.TTL_S, "seconds"),
        ("Default TTL of a keyspace", keys.TTL_S_MAX, "seconds"),
        ("Deadline of a request on a node", constants.CLIENT_TIMEOUT_MS_MAX, "ms"),
        ("Timeout of a call in kvclient", bounds.TIMEOUT_S, "seconds"),
        ("Keys in one page of a scan", constants.PAGE_KEYS, ""),
        ("Keyspace name", constants.KEYSPACE_NAME_BYTES_MAX, "bytes"),
        ("Keyspaces in a cluster", constants.KEYSPACES_MAX, ""),
        ("Replication factor", keys.REPLICAS_MAX, ""),
        ("Nodes in a cluster", constants.NODES_MAX, ""),
        ("Partitions in a cluster", keys.PARTITIONS_MAX, ""),
        ("Users in a cluster", constants.USERS_MAX, ""),
        ("Rights of one user", constants.RIGHTS_MAX, ""),
    )
    yield table(("subject", "limit"), [(what, amount(most, unit)) for what, most, unit in limits])
    yield "## Client settings"
    yield "To change these, pass `bounds=kvclient.Bounds(…)` when you create a client."
    yield from docstring_blocks(without_attributes(kvclient.Bounds))
    rows = [
        (
            f"`{name}`",
            amount(getattr(kvclient.Bounds(), name), "bytes" if "bytes" in name else ""),
            doc,
        )
        for name, (_, doc) in field_docs(kvclient.Bounds).items()
    ]
    yield table(("field", "default", "meaning"), rows)


def scrape() -> str:
    """Return the /metrics of a new node. It has TLS and a size limit, which add metrics."""
    command = (sys.executable, "-m", "kvnode.cli.main")
    with kvclient.testing.Cluster(1, links=False, command=command, is_secured=True) as cluster:
        with cluster.client(timeout=60) as db:
            db.alter_keyspace("default", max_bytes="1MB")
        certs = cluster.directory / "certs"
        context = ssl.create_default_context(cafile=certs / "ca.crt")
        context.load_cert_chain(certs / "admin.crt", certs / "admin.key")
        address = toml.http_address(cluster.seeds)
        with closing(HTTPSConnection(address, context=context, timeout=60)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode()


def metrics_page() -> Blocks:
    """Describe every metric whose name begins with kvnode_."""
    yield "# Metrics"
    yield (
        "Every node exports these metrics at `/metrics`, along with the standard `process_…` and "
        "`python_…` metrics. The certificate metrics exist only in a secured cluster. "
        "[Monitoring](../operate/monitoring.md) explains how to scrape them, and which matter most."
    )
    rows = []
    for family in text_string_to_metric_families(scrape()):
        name = family.name + "_total" * (family.type == "counter")
        labels = sorted({label for sample in family.samples for label in sample.labels} - {"le"})
        if name.startswith("kvnode_"):
            names = ", ".join(f"`{label}`" for label in labels)
            rows.append((f"`{name}`", family.type, names, family.documentation))
    yield table(("metric", "type", "labels", "meaning"), sorted(rows))


# ---- the Redis protocol --------------------------------------------------------------------------

REDIS_ERRORS = (
    ("NOREPLICAS", "Too few replicas are reachable.", "No"),
    ("TRYAGAIN", "The node is overloaded, or the command timed out before it wrote.", "No"),
    ("NOTAPPLIED", "Either of these, if the rest of a pipeline or transaction may write.", "No"),
    ("UNCERTAIN", "A write was started and could not be confirmed.", "Possibly, or in part"),
    ("OOM", "A disk or the keyspace is full.", "No"),
    ("NOAUTH", "The connection has not authenticated.", "No"),
    ("NOPERM", "The user lacks a right.", "No"),
)


def general_redis_differences() -> dict[str, str]:
    """Return the differences that are not specific to one command, by their subject."""
    limits = Limits()
    return {
        "Data types": "Strings are kvnode's ordinary keys, and the other types are "
        "[typed keys](../redis/data-types.md), so every client sees the same data. "
        "The entries of collections are not visible.",
        "Durability": "A write is answered once w replicas have stored it, with the keyspace's "
        "[durability](../guarantees.md#durability). [Eviction](../use/caching.md) is optional.",
        "Consistency": "Commands use the keyspace's r and w, and have kvnode's "
        "[guarantees](../guarantees.md). A connection is not a session: it reads its own writes "
        "because r + w > n, which is the default.",
        "Concurrent clients": "Commands [take turns](../guarantees.md#redis-commands) at their "
        "keys, except on a node that reaches no majority of a key's replicas, or in a keyspace "
        'with `isolate_commands = false`. There, two callers can both get a reply such as "1 key '
        'deleted", and only a command that needs a majority, such as `SET NX`, chooses one winner.',
        "Several keys": "A command with several keys works key by key. Native calls such as `get` "
        "can see a part of its effect, and a failure can leave a part of it.",
        "Pipelines": "Replies keep their order, and so do the commands on one key. Commands on "
        "different keys run concurrently, so native calls can see their effects in any order.",
        "Sizes": f"A key has 1 to {constants.KEY_BYTES_MAX:,} bytes. A value above "
        f"`value_bytes` ({amount(limits.value_bytes, 'bytes')} by default) is stored in parts. "
        f"A command of more than `client_bytes` ({amount(limits.client_bytes, 'bytes')} by "
        "default) closes the connection, as malformed input does.",
        "Sizes in other types": "The key of any type but a string has at most "
        f"{TYPED_KEY_BYTES_MAX:,} bytes. A member has at most `value_bytes` bytes, and a reply at "
        f"most {REPLY_MEMBERS_MAX:,} members.",
        "Cursors": "A cursor is a number below 2^53, without a sign. Others are refused.",
        "Expiry": "Expiry follows the nodes' [clocks](../guarantees.md#ttls). In a keyspace with a "
        "default TTL, a value that is written without an expiry gets that TTL.",
        "Error texts": "An unknown command or subcommand gets the reason after its name, and not "
        "its arguments. Bytes that are not valid UTF-8 are replaced where an error quotes them.",
    }


def redis_rows(commands: Iterable[Command]) -> Iterator[tuple[str, ...]]:
    """Describe commands. Differences that several of them share are written out only once."""
    first_with: dict[str, str] = {}
    for each in commands:
        summary = inspect.cleandoc(each.handler.__doc__ or "").partition("\n\n")[0]
        first = first_with.setdefault(each.differences, each.name)
        differences = each.differences if first == each.name else f"As for `{first}`."
        shown = differences if each.differences else "None."
        yield f"`{each.name}`", summary, shown, each.availability.value


def redis_page() -> Blocks:
    """Describe how each Redis command differs from Redis, and list the refused commands."""
    yield "# Redis compatibility"
    yield (
        "Every node speaks RESP 2 and RESP 3 on its ordinary port. One client of a healthy cluster "
        "gets the replies that Redis 7.2 gives, except as this page describes."
    )
    yield "## Differences that concern all commands"
    yield table(("subject", "behavior"), general_redis_differences().items())
    yield "A command that fails in the store gets one of these errors. The connection stays open."
    rows = [(f"`-{code}`", meaning, applied) for code, meaning, applied in REDIS_ERRORS]
    yield table(("error", "meaning", "was a write applied?"), rows)
    yield "## Served commands"
    yield (
        "The last column says what a command needs [when nodes are down or cut "
        "off](../guarantees.md#when-nodes-are-down). A command that lacks it gets one of the "
        "errors above."
    )
    headings = {module.__name__: heading for heading, module in catalog.GROUPS.items()}
    groups: dict[str, list[Command]] = {heading: [] for heading in catalog.GROUPS}
    for each in all_commands():
        module = each.handler.__module__
        groups[headings.get(module) or headings[module.rpartition(".")[0]]].append(each)
    header = ("command", "what it does", "differences from Redis", "during a network partition")
    for heading, commands in groups.items():
        yield f"### {heading}"
        yield table(header, redis_rows(commands))
    yield "## Refused commands"
    yield (
        "A refused command gets `-ERR unknown command` or `-ERR unknown subcommand` with the "
        "reason. It has no effect, and the connection stays open."
    )
    refused = [
        (why, ", ".join(f"`{name.replace('|', ' ')}`" for name in sorted(names.split())))
        for why, names in REFUSED.items()
    ]
    yield table(("reason", "commands"), refused)


# ---- writing and checking ------------------------------------------------------------------------

PAGES: dict[str, Callable[[], Blocks]] = {
    "python.md": python_page,
    "cli.md": cli_page,
    "configuration.md": configuration_page,
    "metrics.md": metrics_page,
    "limits.md": limits_page,
    "errors.md": errors_page,
    "redis.md": redis_page,
}


def main(argv: list[str]) -> None:
    """Write the pages, or with --check exit with an error if any is out of date."""
    names = [each for each in argv if each != "--check"]
    if not PAGES.keys() >= set(names):
        sys.exit(f"usage: docs/generate.py [--check] [{'|'.join(PAGES)} ...]")
    stale = []
    for name in names or PAGES:
        path, text = REFERENCE / name, "\n\n".join([NOTICE, *PAGES[name]()]) + "\n"
        if "--check" not in argv:
            path.write_text(text, "utf-8")
        elif not path.exists() or path.read_text("utf-8") != text:
            stale.append(name)
    if stale:
        sys.exit(f"out of date in docs/reference: {', '.join(stale)}; run: python3 dev.py docs")


if __name__ == "__main__":
    main(sys.argv[1:])
