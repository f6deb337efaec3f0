#!/usr/bin/env python3
"""Generates the pages in docs/reference from the source; `--check` fails if one is out of date.

Run it with `python3 dev.py docs`. The pages come from kvclient's docstrings, the CLI's argument
parsers, the settings tables, the constants and the table of Redis commands. For the metrics, it
starts a temporary node on loopback and reads its /metrics. The output is the same on every
supported version of Python. Name pages, such as redis.md, to generate only those.

Every docstring and every `--help` is complete by itself, so they repeat each other. The pages
describe a shared argument, error, option or method once, and refer to that description.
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
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from http.client import HTTPSConnection
from itertools import pairwise, takewhile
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
from kvnode.redis.typed.member_writes import STORED_MEMBERS_MAX
from kvnode.runtime.clients.feeds import WAIT_MS_MAX
from kvnode.runtime.settings import keys, toml
from kvproto.formats.parts import PART_BYTES
from kvproto.formats.reasons import Reason

REFERENCE = Path(__file__).resolve().parent / "reference"
NOTICE = "<!-- Generated from the source by `python3 dev.py docs`. Do not edit. -->"

Blocks = Iterator[str]
"""Markdown paragraphs, headings, tables and code blocks."""
Entry = tuple[str, str]
"""The name of an argument, an error or an option, and its description."""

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


def paragraphs(docstring: str | None) -> list[str]:
    """Split a docstring at its blank lines."""
    return [*filter(None, re.split(r"\n\n+", inspect.cleandoc(docstring or "")))]


def entries_of(paragraph: str) -> list[Entry]:
    """Return the entries of a section such as `Args:`, or none for any other paragraph."""
    section = SECTION.match(paragraph)
    if not section or section[1] in ("Returns", "Yields"):
        return []
    found = [one_line(each).partition(": ") for each in re.split(r"\n    (?=\S)", section[2])]
    return [(name.replace("\\", ""), text) for name, _, text in found] if found[0][1] else []


def entry_items(_heading: str, entries: Sequence[Entry]) -> list[str]:
    """Return one list item for each entry."""
    return [f"`{name}`: {text}" for name, text in entries]


def docstring_blocks(
    docstring: str | None, items: Callable[[str, Sequence[Entry]], list[str]] = entry_items
) -> Blocks:
    """Convert a Google-style docstring to Markdown. `items` formats the entries of a section."""
    for paragraph in paragraphs(docstring):
        if section := SECTION.match(paragraph):
            heading, body = section.groups()
            entries = entries_of(paragraph)
            shown = items(heading, entries) if entries else [one_line(body)]
            if not entries or (len(shown) == 1 and ": " not in shown[0]):
                yield f"**{heading}:** {shown[0]}"
            elif shown:
                yield f"**{heading}:**"
                yield "\n".join(f"- {item}" for item in shown)
        elif paragraph.startswith("    "):
            yield f"```python\n{textwrap.dedent(paragraph)}\n```"
        else:
            yield "\n".join(map(one_line, re.split(r"\n(?=- )", paragraph)))


def anchor(heading: str) -> str:
    """Return the target of a link to a heading of the same page."""
    return f"#{heading.lower().replace('.', '').replace(' ', '-')}"


def link(heading: str, text: str = "") -> str:
    """Return a link to a heading of the same page, with its text as code."""
    return f"[`{text or heading}`]({anchor(heading)})"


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
    "Table", "Query", "RemoteHash", "RemoteSet", "RemoteSortedSet", "RemoteHyperLogLog",
    "RemoteList", "Session", "Listing", "Lease",
)  # fmt: skip
CONSTRUCTED_BY_USERS = ("Client", "Cluster", "TLS")

COMMON_HEADING = "Common arguments and errors"
COMMON_ARGUMENTS = {
    "`key`": ("The key, as str or bytes.", "The key."),
    "`field`": ("A field of a hash, as str or bytes.", "The field."),
    "`member`": ("A member of a set or a sorted set, as str or bytes.", "The member."),
    "`item`": ("An item of a list.", "The item."),
    "`record_id`": ("The id of a table's record.", "The record's id."),
    "`other`": ("An iterable of members.",),
    "`*others`": ("Iterables of members.",),
    "`r`": (
        (
            "Replicas that must answer. Defaults to the keyspace's r. With 1, a typed key can be "
            "read wherever it can be changed, but the result may miss writes."
        ),
        "Replicas that must answer. Defaults to the keyspace's r.",
        (
            "How many replicas must respond. With 1, the key can be read wherever it can be "
            "changed, but the result may miss writes. Defaults to the keyspace's r."
        ),
    ),
    "`w`": ("Acknowledgements to wait for. Defaults to the keyspace's w.",),
    "`consistency`": (
        "`local`, `global` or `each`. Defaults to the client's or keyspace's level.",
    ),
    "`ttl`": (
        (
            "Seconds or a timedelta until the key expires, `math.inf` for no expiry, or an "
            "`ExpiresAt`. For a value, it defaults to the keyspace's TTL, if any. For a typed key, "
            "it is a new TTL for the whole key, which is stored together with the change. Without "
            "it, a typed key keeps its expiry."
        ),
        (
            "Seconds or a timedelta until the value expires, `math.inf` for no expiry, or an "
            "`ExpiresAt`. Defaults to the keyspace's TTL, if any."
        ),
        "The value's TTL, as for `put`.",
        "The TTL of a computed value, as for `put`.",
        "The record's TTL, as for a keyspace's `put`.",
        "A new TTL for the whole key, as for `expire`. It is stored with the change.",
    ),
    "`ttl` (stored first)": (
        "As `ttl` of a typed key, but it is stored before the change.",
        "A new TTL for the whole key, as for `expire`. It is stored before the change.",
    ),
    "`keep_ttl`": (
        (
            "Keep the key's expiry time, or its lack of one. `ttl` then applies only if the key is "
            "absent, or if it is a typed key that has no expiry."
        ),
        (
            "Keep the key's current expiry time, or its lack of one; `ttl` then applies only if "
            "the key is absent."
        ),
        "Keep the key's expiry time; `ttl` then applies only if the key has none.",
        "Keep the record's current expiry; `ttl` then applies only if it is absent.",
        "Apply `ttl` only if the key is absent.",
        "Apply `ttl` only if the record is absent.",
    ),
    "`timeout`": (
        "Seconds for the whole call, including retries. Defaults to the client's timeout.",
        "Seconds for the whole call, including retries.",
        "Seconds for the whole call.",
    ),
    "`timeout` (per page)": (
        "Seconds for each page. Defaults to the client's timeout.",
        "Seconds for each page.",
    ),
    "`timeout` (per request)": (
        (
            "Seconds for each request, such as one group of a typed key's members. Defaults to the "
            "client's timeout."
        ),
        "Seconds for each request. Defaults to the client's timeout.",
        "Seconds for each group, including retries.",
        "Seconds for each of the two requests.",
    ),
    "`timeout` (batch)": (
        (
            "Seconds for the whole batch. By default each key has the client's timeout, counted "
            "from when it is started."
        ),
        "Seconds for the whole batch. By default each key has the client's timeout.",
        "Seconds for the whole batch. By default each record has the client's timeout.",
    ),
    "`timeout` (beyond `wait`)": ("Seconds that the call may take in addition to `wait`.",),
    "`prefix`": (
        "Include only the keys that begin with this.",
        "List only the keys that begin with this.",
    ),
    "`start`": ("The first key, inclusive. None means no bound.",),
    "`end`": ("The end key, exclusive. None means no bound, and an empty key matches nothing.",),
    "`reverse`": ("List the last key first. `start` is still the lower bound.",),
    "`limit`": (
        "The maximum number of rows. None means all.",
        "The greatest number of rows. None means all.",
    ),
    "`cursor`": ("The `cursor` of an earlier listing of the same keys, to continue it.",),
    "`low`": ("The lowest score, inclusive.",),
    "`high`": ("The highest score, inclusive.",),
}
"""For each argument, its description on the page, and other docstring texts that this replaces.

A label with a remark in parentheses is a second meaning, which a method names by that label.
"""
COMMON_ERRORS = {
    "`KVError`": (
        (
            "Any failure that the method does not list. Nothing was written. A scan raises "
            "it during iteration, if a page could not be read."
        ),
        "The read failed.",
        "A read failed.",
        "A page could not be read.",
        "Any other failure. Nothing was written.",
        "Any other failure. Nothing was changed.",
        "Any other failure. Nothing was deleted.",
        "Any other failure. The counter is unchanged.",
        "During iteration, if a page could not be read.",
    ),
    "`Uncertain`": (
        "The write may or may not have been applied.",
        "The change may or may not have been made.",
        "The key may or may not have been deleted.",
    ),
    "`Uncertain` (resolve it)": (
        (
            "The call may have been applied. Do not repeat it, but call the error's `resolve`, "
            "which completes it, applies it once, and returns its result."
        ),
        "The write may have been applied. The error's `resolve` completes it.",
        "The delete may have been applied. The error's `resolve` completes it.",
        "The call may have been applied. `resolve` completes it, and applies it once.",
        "The call may have been applied. `resolve` completes it, and counts it once.",
        "A member may have been removed. `resolve` returns it.",
        "The record may have been written. The error's `resolve` completes the call.",
        "The record may have been deleted. The error's `resolve` completes the call.",
        "The TTL may have been set. The error's `resolve` completes the call.",
    ),
    "`Uncertain` (not idempotent)": (
        "The call may have been applied, so repeating it may apply it twice.",
    ),
    "`Uncertain` (partial)": ("Some members may have been written. The call can be repeated.",),
    "`InvalidRequest`": (
        "An argument is invalid, such as a cursor, or a key or a name that is empty or too long.",
        "An argument is invalid.",
        "An argument or the cursor is invalid.",
        "The key is empty or too long.",
        "The name is empty or too long.",
    ),
    "`DecodeError` (scan)": (
        "During iteration, if a key or value cannot be decoded. The listing can be continued.",
        "During iteration, if a key or value cannot be decoded.",
        "During iteration, if a key is not UTF-8. The listing can be continued.",
    ),
    "`MultipleValues` (scan)": (
        "During iteration, if a key has siblings. The listing can be continued with the next key.",
        (
            "During iteration, if a key has siblings. After either of these errors the listing can "
            "be continued with the next key."
        ),
    ),
    "`WrongType` (scan)": (
        (
            "During iteration, at a typed key such as a hash, which has no single value. The "
            "listing can be continued with the next key."
        ),
        "During iteration, at a typed key such as a hash, which has no single value.",
    ),
    "`PermissionDenied`": ("The user lacks the `admin` right.",),
    "`Unavailable`": ("A majority of the nodes could not be reached. Nothing was changed.",),
    "`KitError` (no links)": ("The cluster was created with `links=False`.",),
}
"""The same for errors, which a method always names by their labels."""
SHARED_ENTRIES_MIN = 3
"""A method or a command refers to an earlier one if they share this many entries."""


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
        if each.kind is each.POSITIONAL_ONLY:
            words = [*(word for word in words if word != "/"), "/"]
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


def common_label(heading: str, entry: Entry) -> str | None:
    """Return the label of an argument or an error if it has its common meaning."""
    name, text = entry
    common = COMMON_ARGUMENTS if heading == "Args" else COMMON_ERRORS
    labels = (label for label, texts in common.items() if text in texts)
    return next((label for label in labels if label.startswith(f"`{name}`")), None)


def specific_entries(member: object) -> list[Entry]:
    """Return those arguments and errors of a method that do not have their common meaning."""
    return [
        entry
        for paragraph in paragraphs(member.__doc__)
        for entry in entries_of(paragraph)
        if not common_label(paragraph.partition(":")[0], entry)
    ]


def closest(entries: Sequence[Entry], earlier: Mapping[str, Sequence[Entry]]) -> str | None:
    """Return the earlier method or command that shares the most entries, if it shares enough."""
    counts = {title: len({*entries} & {*theirs}) for title, theirs in earlier.items()}
    best = max(counts, key=counts.__getitem__, default=None)
    return best if best and counts[best] >= SHARED_ENTRIES_MIN else None


def method_blocks(member: object, namesakes: Mapping[str, Sequence[Entry]]) -> Blocks:
    """Convert a method's docstring, without repeating the common entries or a namesake's.

    `namesakes` has the entries that were written out for earlier methods of the same name.
    """
    source = closest(specific_entries(member), namesakes)

    def items(heading: str, entries: Sequence[Entry]) -> list[str]:
        labels = {entry: common_label(heading, entry) for entry in entries}
        shared = [entry for entry in entries if source and entry in namesakes[source]]
        shown = entry_items(heading, [e for e in entries if not labels[e] and e not in shared])
        if source and shared:
            shown.append(f"{', '.join(f'`{name}`' for name, _ in shared)}: As for {link(source)}.")
        named = [each for each in labels.values() if each and (heading == "Raises" or "(" in each)]
        return [*shown, ", ".join(named)] if named else shown

    return docstring_blocks(member.__doc__, items)


def inherited(cls: type, homes: Mapping[str, type]) -> Blocks:
    """Link to the methods of a class that are described under other classes, given by `homes`."""
    others = {name: home for name, home in homes.items() if home is not cls}
    bases = [base for base in cls.__mro__[1:] if base in others.values()]
    if bases and {*bases} == {*others.values()}:
        yield f"It also has the methods of {' and '.join(link(base.__name__) for base in bases)}."
    elif others:
        links = (link(f"{home.__name__}.{name}", name) for name, home in others.items())
        yield f"It also has {', '.join(links)}."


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
    homes = {name: home_of.get(member, cls) for name, member in members.items()}
    yield from inherited(cls, homes)
    if cls.__name__ in (*MAIN_CLASSES, "Cluster"):
        yield f"See also the [{COMMON_HEADING.lower()}]({anchor(COMMON_HEADING)})."
    for name, member in members.items():
        if homes[name] is not cls:
            continue
        yield f"#### {cls.__name__}.{name}"
        if isinstance(member, property):
            assert member.fget is not None
            yield f"Property of type `{member.fget.__annotations__['return']}`."
        else:
            yield signature(name, member)
        earlier = takewhile(lambda each: each[1] is not cls, home_of.items())
        namesakes = {
            f"{home.__name__}.{name}": specific_entries(other)
            for other, home in earlier
            if member in home_of and getattr(other, "__name__", None) == name
        }
        yield from method_blocks(member, namesakes)


def common_blocks() -> Blocks:
    """Describe the arguments and errors that many methods share."""
    yield f"## {COMMON_HEADING}"
    yield "An argument that a method omits, or only names, has the meaning in this table."
    rows = [(label, texts[0]) for label, texts in COMMON_ARGUMENTS.items()]
    yield table(("argument", "meaning"), rows)
    yield (
        "An error that a method names without a description has the meaning in this table. "
        "[Failures](../use/data-types.md#failures) has the details for typed keys."
    )
    yield table(("error", "meaning"), [(name, texts[0]) for name, texts in COMMON_ERRORS.items()])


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
    for cls in sorted(main, key=lambda cls: sum(base in main for base in cls.__mro__)):
        for member in public_members(cls).values():
            home_of.setdefault(member, cls)
    yield f"The main classes are {', '.join(map(link, MAIN_CLASSES))}."
    yield from common_blocks()
    yield "## Clients, keyspaces and collections"
    for cls in main:
        yield from class_blocks(cls, home_of)
    yield "## asyncio"
    yield (
        "Each async class has the methods of its synchronous counterpart, with the same arguments. "
        "Await the methods that send requests, and iterate over scans with `async for`. Operators, "
        "and the methods that a handle has only to act as a built-in container, are left out."
    )
    twins = [name for name in MAIN_CLASSES if classes.pop(f"Async{name}", None)]
    rows = [(f"`Async{name}`", link(name)) for name in twins]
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
    yield from class_blocks(kvclient.testing.Route, {})
    yield from class_blocks(kvclient.testing.Coordinator, {})


def errors_page() -> Blocks:
    """Describe the exceptions of kvclient."""
    exported = [getattr(kvclient, name) for name in kvclient.__all__]
    errors = [cls for cls in exported if kvclient.KVError in cls.__mro__[1:]]
    yield "# Errors"
    yield (
        "These are the exceptions of `kvclient`. All of them derive from [`KVError`](#kverror). "
        "[Failures](../use/data-types.md#failures) says when the calls on typed keys raise them, "
        "[Other languages](../use/other-languages.md) lists the gRPC status codes, and "
        "[Troubleshooting](../operate/troubleshooting.md) explains common messages."
    )
    yield (
        "The table shows the usual `outcome` and `retry_safe` of each class. An individual error "
        "can differ, so read these attributes from the exception that you catch."
    )
    varying = {
        kvclient.PartialFailure: ("depends on the failed keys",) * 2,
        kvclient.Uncertain: ("`uncertain`", "[depends on the call](#uncertain)"),
    }
    rows = [
        (
            link(cls.__name__),
            *varying.get(cls, (f"`{cls.default_outcome}`", f"`{cls.default_retry_safe}`")),
        )
        for cls in errors
    ]
    yield table(("exception", "`outcome`", "`retry_safe`"), rows)
    for cls in (kvclient.KVError, *errors):
        yield f"## {cls.__name__}"
        yield from docstring_blocks(cls.__doc__)
    yield "## Reasons"
    yield "An error's `reason` equals one of these strings. Later versions may add others."
    reasons = [(f"`{Reason[name]}`", text) for name, (_, text) in field_docs(Reason).items()]
    yield table(("`reason`", "meaning"), reasons)


# ---- the CLI -------------------------------------------------------------------------------------


CONNECTION_OPTIONS = ("--data", "--seeds", "--user", "--certs")
COMMON_OPTION_USES_MIN = 4
NUMERIC_DEFAULT = re.compile(r" \(default: [\d.]+\)$")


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


def shown_actions(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    """Return the arguments that a command's help shows, with the positional ones first."""
    actions = parser._actions  # noqa: SLF001 (argparse has no public way to list them)
    shown = [each for each in actions if each.dest != "help" and each.help != argparse.SUPPRESS]
    return sorted(shown, key=lambda each: bool(each.option_strings))


def argument_entries(parser: argparse.ArgumentParser) -> list[Entry]:
    """Return the name and the help of each argument of a command."""
    return [(argument_name(each), (each.help or "") % vars(each)) for each in shown_actions(parser)]


def flag_of(entry: Entry) -> str:
    """Return an option's flag without its value."""
    return entry[0].split()[0].rstrip(",")


def without_default(entry: Entry) -> Entry:
    """Remove a numeric default, in which the uses of one option often differ."""
    return entry[0], NUMERIC_DEFAULT.sub("", entry[1])


def common_options(parsers: Iterable[argparse.ArgumentParser]) -> dict[str, Entry]:
    """Return the most frequent meaning of each flag that many commands have."""
    uses = Counter(without_default(each) for one in parsers for each in argument_entries(one))
    common: dict[str, Entry] = {}
    for entry, count in uses.most_common():
        if entry[0].startswith("-") and count >= COMMON_OPTION_USES_MIN:
            common.setdefault(flag_of(entry), entry)
    return common


def argument_blocks(
    name: str,
    entries: Sequence[Entry],
    common: Mapping[str, Entry],
    earlier: dict[str, list[Entry]],
) -> Blocks:
    """Describe a command's own arguments, and add those that are options to `earlier`.

    Options that are common, or that an earlier command has described, are only named.
    """
    usual = [each for each in entries if common.get(flag_of(each)) == without_default(each)]
    source = closest(entries, earlier)
    shared = [each for each in entries if source and each in earlier[source]]
    own = [each for each in entries if each not in usual and each not in shared]
    earlier[f"kvnode {name}"] = [each for each in own if each[0].startswith("-")]
    if own:
        yield table(("argument", "meaning"), [(f"`{each}`", text) for each, text in own])
    if source:
        yield f"As for {link(source)}: {', '.join(f'`{flag_of(each)}`' for each in shared)}."
    defaults = {flag_of(each): each[1].removeprefix(without_default(each)[1]) for each in usual}
    named = [f"`{flag}`{default}" for flag, default in defaults.items()]
    if defaults.keys() >= {*CONNECTION_OPTIONS}:
        others = (each for each in named if each.strip("`") not in CONNECTION_OPTIONS)
        named = ["the connection options", *others]
    if named:
        yield f"[Common options](#common-options): {', '.join(named)}."


def usage_blocks(name: str, parser: argparse.ArgumentParser) -> Blocks:
    """Introduce a command. This avoids `format_help`, whose output depends on Python's version."""
    shown = shown_actions(parser)
    words = [
        f"[{argument_name(each)}]" if each.nargs in ("?", "*") else argument_name(each)
        for each in shown
        if each.required or not each.option_strings
    ]
    words += ["[OPTIONS]"] * any(each.option_strings for each in shown)
    usage = parser.usage or " ".join(["%(prog)s", *words])
    yield f"### kvnode {name}"
    yield f"```text\n{usage % {'prog': parser.prog}}\n```"
    yield one_line(parser.description or "")
    if aliases := [f"`{alias}`" for alias, command in ALIASES.items() if command == name]:
        yield f"Aliases: {', '.join(aliases)}."


def cli_page() -> Blocks:
    """Describe every command."""
    yield "# CLI reference"
    yield (
        "This page has the same content as `kvnode COMMAND --help`. The [CLI guide](../use/cli.md) "
        "explains the conventions and the exit statuses."
    )
    rows = [
        (heading, ", ".join(link(f"kvnode {name}", name) for name in names))
        for heading, names in GROUPS.items()
    ]
    yield table(("task", "commands"), rows)
    parsers = all_parsers()
    common = common_options(parsers[name] for names in GROUPS.values() for name in names)
    yield "## Common options"
    yield (
        "Each command names those of these options that it takes. The *connection options* are "
        f"{', '.join(f'`{flag}`' for flag in CONNECTION_OPTIONS)}."
    )
    ordered = [common[flag] for flag in dict.fromkeys([*CONNECTION_OPTIONS, *common])]
    yield table(("option", "meaning"), [(f"`{option}`", text) for option, text in ordered])
    earlier: dict[str, list[Entry]] = {}
    for heading, names in GROUPS.items():
        yield f"## {heading}"
        for name in names:
            parser = parsers[name]
            yield from usage_blocks(name, parser)
            yield from argument_blocks(name, argument_entries(parser), common, earlier)
            if parser.epilog:
                yield f"```text\n{parser.epilog.strip(chr(10)) % {'prog': parser.prog}}\n```"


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
    rules = [
        f"- `{rule.larger}` is at least {rule.times} times `{rule.smaller}`; {rule.otherwise}."
        for rule in keys.RATIOS
    ]
    rules.append(
        f"- `value_bytes` is at most {amount(constants.RECORD_BYTES_MAX, 'bytes')} / (n + 1) for "
        "every keyspace's n; otherwise a record could not hold every retry of a put."
    )
    yield "\n".join(rules)


def limits_page() -> Blocks:
    """List the limits that an application or an operator can run into."""
    yield "# Limits"
    yield "## Data and cluster limits"
    yield (
        "The [configuration reference](configuration.md) lists the limits that you can adjust. "
        "A put refuses a value above `value_bytes`. To store a larger file, put it into a "
        "directory and run `kvnode load DIR`, which splits it into parts. `get` and `get_pieces` "
        "read such a [large value](../use/client.md#large-values) under the file's name."
    )
    record = amount(constants.RECORD_BYTES_MAX, "bytes")
    (value,) = (each for each in dataclasses.fields(Limits) if each.name == "value_bytes")
    limits = (
        (
            "Key size, at least a byte; in a collection, with its name",
            constants.KEY_BYTES_MAX,
            "bytes",
        ),
        ("Value size in one request, by default (`value_bytes`)", value.default, "bytes"),
        (
            f"Highest `value_bytes` if n is 3; in general, {record} / (n + 1)",
            constants.RECORD_BYTES_MAX // (3 + 1),
            "bytes",
        ),
        ("One part of a large value, from `kvnode load` or a Redis `SET`", PART_BYTES, "bytes"),
        ("Siblings of one key", constants.SIBLINGS_MAX, ""),
        ("Total size of all siblings of one key", constants.RECORD_BYTES_MAX, "bytes"),
        ("Writers that one counter tracks at a time", constants.COUNTER_WRITERS_MAX, ""),
        ("Name of a typed key, such as a hash or a list", TYPED_KEY_BYTES_MAX, "bytes"),
        ("Members of a typed key in one reply", REPLY_MEMBERS_MAX, ""),
        (
            "Members that `RENAME`, `COPY` or a command that stores its result copies",
            STORED_MEMBERS_MAX,
            "",
        ),
        ("TTL of a value written by kvclient", bounds.TTL_S, "seconds"),
        ("Default TTL of a keyspace", keys.TTL_S_MAX, "seconds"),
        ("Deadline of a request on a node", constants.CLIENT_TIMEOUT_MS_MAX, "ms"),
        ("Timeout of a call in kvclient", bounds.TIMEOUT_S, "seconds"),
        ("Wait of one call to the change feed", WAIT_MS_MAX // 1000, "seconds"),
        ("Keys in one response of a scan", constants.PAGE_KEYS, ""),
        ("Items of a `page` in kvclient", bounds.PAGE_ITEMS, ""),
        ("Id of a table's record", bounds.RECORD_ID_BYTES, "bytes"),
        ("Indexes of a table", bounds.TABLE_INDEXES, ""),
        ("Values of one record in one index", bounds.INDEX_VALUES, ""),
        ("Text by which an index is ordered", bounds.INDEX_ORDER_BYTES, "bytes"),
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
    yield (
        "To change these, pass `bounds=kvclient.Bounds(…)` when you create a client. They are "
        "unrelated to the settings of the same names in cluster.toml, such as `failover_ms` and "
        "`silence_ms`."
    )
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
        "[guarantees](../guarantees.md). A connection is not a session. It reads its own writes "
        "because r + w > n by default, except in "
        "[some outages of several nodes](../guarantees.md#sloppy-stale-read).",
        "Concurrent clients": "The commands on a key run [one at a time]"
        "(../redis/README.md#guarantees), except on a node that reaches no majority of the key's "
        "replicas, or in a keyspace "
        'with `isolate_commands = false`. There, two callers can both get a reply such as "1 key '
        'deleted", and only a command that needs a majority, such as `SET NX`, chooses one winner.',
        "Several keys": "One [commit](../redis/README.md#commits) stores a command's writes. "
        "Native calls such as `get` can see a part of its effect, and a failure can leave a part "
        "of it if the keys have different replicas.",
        "Pipelines": "Replies keep their order, and so do the commands on one key. Commands on "
        "different keys run concurrently, so native calls can see their effects in any order.",
        "Sizes": f"A key has 1 to {constants.KEY_BYTES_MAX:,} bytes. A value above "
        f"`value_bytes` ({amount(limits.value_bytes, 'bytes')} by default) is stored in parts. "
        f"A command of more than `client_bytes` ({amount(limits.client_bytes, 'bytes')} by "
        "default) closes the connection, as malformed input does.",
        "Sizes in other types": "The key of any type but a string, and the number of members in a "
        "reply, have [limits](limits.md). A member has at most `value_bytes` bytes.",
        "Cursors": "A cursor is a number below 2^53, without a sign. Others are refused.",
        "Expiry": "Expiry follows the nodes' [clocks](../guarantees.md#ttls). In a keyspace with a "
        "default TTL, a value that is written without an expiry gets that TTL.",
        "Error texts": "An unknown command or subcommand gets the reason after its name, and not "
        "its arguments. Where an error quotes an argument, each byte of invalid UTF-8 or of a "
        "control character appears as `\\xNN`.",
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
    yield "## Served commands"
    yield (
        "The last column says what a command needs [when nodes are down or cut "
        "off](../guarantees.md#when-nodes-are-down). A command that lacks it gets an "
        "[error](../redis/README.md#errors) that says whether a write was applied."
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
