"""`kvnode get`, `put`, `delete` and `next`: single-key requests.

A value comes from an argument, from @FILE or from standard input. It is written unchanged to a
pipe, and escaped with a final newline on a terminal. A missing key is reported on standard error
with exit status 1, so it cannot be confused with an empty value. With --latest the status is 3, so
that it cannot be confused with a failed read either.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import BinaryIO, cast

import kvclient
from kvclient._calls.validation import VALUE_LIMIT
from kvclient.bounds import VALUE_BYTES
from kvnode.cli import interrupts, terminal
from kvnode.cli.argument_types import file_name
from kvnode.cli.arguments import Arguments
from kvnode.cli.cluster import target
from kvnode.cli.data import conditional, members, notes
from kvnode.cli.data.resolution import VOTES_NOTE, shown_outcomes, shown_rule
from kvnode.cli.errors import CONDITION_FAILED, FAILED, CommandError, UsageError
from kvnode.cli.tables import single_keys
from kvnode.reports.sibling_outcomes import resolve_of
from kvproto.text.formatting import printable
from kvproto.text.habits import TTL_LIKE_TIMEOUT_S, looks_like_pattern


def get(arguments: Arguments) -> int:
    """Print a key's value or members, or with --explain the responses of its replicas."""
    conditional.check_get(arguments)
    with opened_keyspace(arguments) as keyspace:
        try:
            return _get_value(keyspace, arguments)
        except kvclient.WrongType:
            if (key_type := members.type_of(keyspace, arguments.key)) is None:
                raise
        plain = {"--latest": arguments.latest, "--explain": arguments.explain, "--r": arguments.r}
        members.refuse(arguments.key, key_type, plain)
        members.show(keyspace, arguments.key, key_type)
    return 0


def _get_value(keyspace: kvclient.Keyspace, arguments: Arguments) -> int:
    keys, how = place_in(keyspace, arguments), {"r": arguments.r, "timeout": arguments.timeout}
    if arguments.latest:
        if conditional.get_latest(keys, arguments):
            return 0
        _not_found(keyspace, arguments)
        return CONDITION_FAILED
    if arguments.explain:
        return _explain(keys.get_record(arguments.key, explain=True, **how))
    try:
        pieces = keys.get_pieces(arguments.key, **how)
    # Printing only one sibling would hide the others.
    except kvclient.MultipleValues as several:
        raise CommandError(
            f"{len(several.values)} concurrent values: this keyspace keeps siblings for "
            "the application to merge; `kvnode get --explain` shows them"
        ) from several
    if pieces is None:
        return _not_found(keyspace, arguments)
    terminal.show_value(pieces)
    return 0


def _not_found(keyspace: kvclient.Keyspace, arguments: Arguments) -> int:
    print(f"kvnode: key '{printable(arguments.key)}' not found", file=sys.stderr)
    if arguments.collection is None:
        notes.after_missing_key(keyspace, arguments)
    else:
        notes.after_missing_entries(keyspace, arguments)
    return FAILED


def put(arguments: Arguments) -> int:
    """Store a value, or with a condition only if that holds."""
    if arguments.value == arguments.if_value == "-" and not arguments.raw:
        raise UsageError("V and --if-value cannot both be read from standard input: use @FILE")
    # A URL's timeout is meant for every command, so it is only the client's default.
    timeout = None if "is_url_timeout" in arguments else arguments.timeout
    if arguments.ttl is None and (timeout or 0) >= TTL_LIKE_TIMEOUT_S:
        raise UsageError(
            "--timeout limits how long the command may take, and does not make the value expire: "
            f"pass --ttl {timeout:.0f}. To wait that long, pass --ttl too, which may be `never`"
        )
    condition = conditional.condition_of(arguments, partial(_value, is_raw=arguments.raw))
    value = _value(arguments.value, is_raw=arguments.raw)
    with opened(arguments) as keys:
        expect_write("the value")
        if condition is not None:
            conditional.put(keys, arguments, value, condition)
            return 0
        if single_keys.write(arguments, value) is not None:
            interrupts.set_outcome("the value was stored")
            print(f"stored {terminal.size(len(value))}, and updated the indexes of its table")
            return 0
        result = keys.put(arguments.key, value, ttl=arguments.ttl, w=arguments.w, timeout=timeout)
        interrupts.set_outcome("the value was stored")
    print(f"stored {terminal.size(len(value))} on {', '.join(sorted(result.acked_by))}")
    return 0


def delete(arguments: Arguments) -> int:
    """Delete a key; deleting an absent one is no error unless a condition is given."""
    if arguments.if_absent:
        raise UsageError("--if-absent would never delete anything: did you mean --if-present?")
    if arguments.raw and arguments.if_value is None:
        raise UsageError("--raw needs --if-value")
    condition = conditional.condition_of(arguments, partial(_value, is_raw=arguments.raw))
    with opened(arguments) as keys:
        expect_write("the delete")
        if condition is not None:
            conditional.delete(keys, arguments, condition)
            return 0
        if single_keys.write(arguments, None) is not None:
            done = "deleted with its index entries"
        else:
            result = keys.delete(arguments.key, w=arguments.w, timeout=arguments.timeout)
            done = f"deleted on {', '.join(sorted(result.acked_by))}"
        interrupts.set_outcome("the key was deleted")
        print(f"{done}, if it existed", flush=True)
        if arguments.collection is None:
            notes.after_delete(cast("kvclient.Keyspace", keys), arguments)
    if looks_like_pattern(os.fsdecode(arguments.key)):
        print("kvnode: note: the * was taken literally, not as a pattern", file=sys.stderr)
    return 0


def next_number(arguments: Arguments) -> int:
    """Take the next number of a sequence, and print it."""
    with opened(arguments) as keys:
        interrupts.set_outcome("a number may or may not have been used up")
        conditional.next_number(keys, arguments)
    return 0


def expect_write(subject: str) -> None:
    """Set the message to print if the command is interrupted from now on: the write may or may not
    have been applied.
    """
    interrupts.set_outcome(f"{subject} may or may not have been written")


@contextmanager
def opened(arguments: Arguments) -> Iterator[kvclient.Keyspace | kvclient.Collection]:
    """Open the keyspace of --keyspace, or the collection of --in."""
    with opened_keyspace(arguments) as keyspace:
        yield place_in(keyspace, arguments)


def place_in(keyspace: kvclient.Keyspace, arguments: Arguments) -> conditional.Keys:
    """Return the collection of --in, or else the keyspace itself."""
    return keyspace if arguments.collection is None else keyspace.collection(arguments.collection)


@contextmanager
def opened_keyspace(arguments: Arguments) -> Iterator[kvclient.Keyspace]:
    """Open the keyspace of --keyspace.

    Raises:
        CommandError: No node accepts connections.
    """
    addresses = target.reachable(arguments)
    with kvclient.Client(
        addresses,
        timeout=arguments.timeout,
        bounds=target.scan_bounds(arguments),
        **target.region_options(arguments),
    ) as client:
        target.check_cluster(client.topology.cluster_id, arguments)
        yield client.keyspace(arguments.keyspace)


def _value(word: str, *, is_raw: bool) -> bytes:
    if is_raw:
        return os.fsencode(word)
    if word == "-":
        if sys.stdin is None:
            raise CommandError("no value: standard input is closed")
        return _limited(sys.stdin.buffer, "standard input")
    if not word.startswith("@"):
        return os.fsencode(word)
    try:
        with open(file_name(word[1:]), "rb") as file:  # noqa: PTH123 (Path would normalise the name)
            return _limited(file, word[1:])
    except FileNotFoundError:
        text = f"file not found: {word[1:]}; pass --raw to use {word} literally"
        raise CommandError(text) from None


def _limited(source: BinaryIO, name: str) -> bytes:
    """Read a value. A source such as @/dev/zero must not exhaust memory."""
    value = source.read(VALUE_BYTES + 1)
    if len(value) > VALUE_BYTES:
        raise CommandError(f"{name} is too large: {VALUE_LIMIT}; `kvnode load` stores large files")
    return value


# ---- get --explain ---------------------------------------------------------------------------


def _explain(record: kvclient.Record | None) -> int:
    assert record is not None  # With explain=True, there is a record even for a missing key.
    _show_explanation(record)
    return 0 if record.value is not None else FAILED


def _show_explanation(record: kvclient.Record) -> None:
    value = "absent" if record.value is None else printable(record.value, 1000)
    print(f"value       {value if len(value) <= 200 else value[:200] + ' …'}")
    print(f"decided by  {_rule(record)} ({record.confidence})")
    if record.value is not None:
        print(f"written     {terminal.instant(record.timestamp)}")
    if record.explain is None:
        return
    print(f"repaired    {', '.join(record.explain.repaired) or 'none needed'}")
    print()
    columns = ("replica", "part", "answer", "latency", "versions", "vote", "checksum", "proven")
    rows = [_replica(report) for report in record.explain.replicas]
    headings = {"part": "role", "vote": "voted for", "proven": "caught up"}
    terminal.table(
        columns, rows, right="latency", text="versions", spare="checksum,part", headings=headings
    )
    if len(record.siblings) > 1:
        print()
        _show_siblings(record)
    if terminal.is_terminal():
        print(f"\n{VOTES_NOTE}")


def _rule(record: kvclient.Record) -> str:
    return shown_rule(record.explain.rule) if record.explain else "agreement"


def _replica(report: kvclient.ReplicaReport) -> list[str]:
    return [
        report.node,
        "primary" if report.is_primary else "fallback",
        report.answer,
        f"{report.latency_ms:.1f} ms",
        ", ".join(report.versions) or "-",
        report.vote or "-",
        report.checksum or "-",
        "yes" if report.is_proven else "no",
    ]


def _show_siblings(record: kvclient.Record) -> None:
    votes = list(record.votes.values())
    resolve = resolve_of(record.confidence)
    shown = shown_outcomes(record.siblings, resolve, wins="won")
    rows = [
        [one.dot, terminal.instant(one.timestamp), str(votes.count(one.dot)), outcome,
         terminal.brief_value(one)]
        for one, outcome in zip(record.siblings, shown, strict=True)
    ]  # fmt: skip
    columns = ("version", "written", "votes", "outcome", "value")
    terminal.table(columns, rows, right="votes", cut="value")
