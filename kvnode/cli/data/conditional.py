"""The conditional forms of `kvnode put`, `delete` and `get`: their option checks and their output.

Scripts rely on these invariants:
- The exit status is 3 only if the condition did not hold or `get --latest` found no key, and 4 only
  if the write's outcome is unknown. After 1 or 2, nothing was written.
- In a pipe, a successful write prints only the new version.
- In JSON a version is a string, because many parsers round integers above 2**53.
"""

from __future__ import annotations

import base64
import json
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TypedDict

import kvclient
from kvclient.errors import MAY_HAVE_APPLIED
from kvnode.cli import interrupts, terminal
from kvnode.cli.arguments import Arguments
from kvnode.cli.common_flags import DefaultText
from kvnode.cli.errors import CONDITION_FAILED, UNCERTAIN, CommandError, UsageError
from kvnode.cli.tables import single_keys

Keys = kvclient.Keyspace | kvclient.Collection


class Condition(TypedDict):
    """The arguments that `put_if` and `delete_if` share."""

    present: bool
    version: int | None
    equals: bytes | None
    exclusive: bool
    timeout: float


# ---- option checks ---------------------------------------------------------------------------


def condition_of(arguments: Arguments, read_value: Callable[[str], bytes]) -> Condition | None:
    """Return the condition of a put or delete, or None if it is a plain write.

    Args:
        arguments: The command's arguments.
        read_value: Converts the argument of --if-value to bytes.

    Raises:
        UsageError: The options contradict each other.
    """
    given = _given(
        {
            "--if-absent": arguments.if_absent,
            "--if-present": arguments.if_present,
            "--if-version": arguments.if_version is not None,
            "--if-value": arguments.if_value is not None,
        }
    )
    if not given:
        if extra := _given({"--exclusive": arguments.exclusive, "--json": arguments.json}):
            raise UsageError(f"{extra[0]} needs a condition, such as --if-present or --if-version")
        return None
    if len(given) > 1:
        raise UsageError(f"pass only one condition, not both {given[0]} and {given[1]}")
    if arguments.w is not None:
        raise UsageError(f"--w cannot be used with {given[0]}, which always needs a majority")
    if _has_consistency_option(arguments):
        raise UsageError(f"--consistency cannot be used with {given[0]}, which is always global")
    return Condition(
        present=arguments.if_present,
        version=arguments.if_version,
        equals=None if arguments.if_value is None else read_value(arguments.if_value),
        exclusive=arguments.exclusive,
        timeout=arguments.timeout,
    )


def check_get(arguments: Arguments) -> None:
    """Raise UsageError if the options of `get` contradict each other."""
    formats = _given({"--with-version": arguments.with_version, "--json": arguments.json})
    if not arguments.latest:
        if formats:
            raise UsageError(f"{formats[0]} needs --latest: a plain get has no usable version")
    elif arguments.r is not None:
        raise UsageError("--r cannot be used with --latest, which always needs a majority")
    elif _has_consistency_option(arguments):
        raise UsageError("--consistency cannot be used with --latest, which is always global")
    elif arguments.explain:
        raise UsageError("--explain cannot be used with --latest: it explains a plain get")
    elif len(formats) > 1:
        raise UsageError("pass either --with-version or --json, which includes the version")


def _given(options: Mapping[str, bool]) -> list[str]:
    return [name for name, is_given in options.items() if is_given]


# ---- requests --------------------------------------------------------------------------------


def put(keys: Keys, arguments: Arguments, value: bytes, condition: Condition) -> None:
    """Store a value if the condition holds, and print its version."""
    with _reporting_failure(arguments):
        version = single_keys.write(arguments, value, _holds(arguments, condition)) or keys.put_if(
            arguments.key, value, absent=arguments.if_absent, ttl=arguments.ttl, **condition
        )
    interrupts.set_outcome(f"the value was stored as version {version}")
    _show_version(arguments, f"stored {terminal.size(len(value))}", version)


def delete(keys: Keys, arguments: Arguments, condition: Condition) -> None:
    """Delete a key if the condition holds, and print the version of the deletion."""
    with _reporting_failure(arguments):
        version = single_keys.write(
            arguments, None, _holds(arguments, condition)
        ) or keys.delete_if(arguments.key, **condition)
    interrupts.set_outcome("the key was deleted")
    _show_version(arguments, "deleted", version)


def _holds(arguments: Arguments, condition: Condition) -> Callable[[int, bytes | None], bool]:
    """Return the condition as a test of a key's version and value, for a write through a table."""

    def holds(version: int, value: bytes | None) -> bool:
        if arguments.if_absent or value is None:
            return bool(arguments.if_absent) and value is None
        return condition["version"] in (None, version) and condition["equals"] in (None, value)

    return holds


def get_latest(keys: Keys, arguments: Arguments) -> bool:
    """Print a key's value from a linearizable read. Return whether the key exists."""
    latest = keys.get_latest(arguments.key, timeout=arguments.timeout)
    if latest is None:
        return False
    if arguments.json:
        expiry = {"expires_ms": latest.expires_ms or None}
        _print_json({**_state(latest.version, latest.value), **expiry})
        return True
    if arguments.with_version:
        print(latest.version)
    terminal.show_value([latest.value])
    if terminal.is_terminal() and not arguments.with_version:
        print(f"version {latest.version}", file=sys.stderr)
    return True


def next_number(keys: Keys, arguments: Arguments) -> None:
    """Take the next number of a sequence, and print it."""
    try:
        number = keys.next_number(arguments.key, timeout=arguments.timeout)
    except kvclient.KVError as error:
        if error.outcome != "uncertain":
            raise
        cause = str(error).removeprefix(MAY_HAVE_APPLIED)
        text = f"outcome unknown: a number may have been used up, but it is safe to retry ({cause})"
        raise CommandError(text, status=UNCERTAIN) from error
    interrupts.set_outcome(f"the number {number} was taken")
    print(number)


# ---- output ----------------------------------------------------------------------------------


@contextmanager
def _reporting_failure(arguments: Arguments) -> Iterator[None]:
    """Give a failed condition and an unknown outcome their exit statuses and their JSON output."""
    try:
        yield
    except kvclient.ConditionFailed as failure:
        interrupts.set_outcome(interrupts.NOTHING_CHANGED)
        if arguments.json:
            _print_json({"outcome": "condition failed", **_state(failure.version, failure.value)})
        raise CommandError(str(failure), status=CONDITION_FAILED) from failure
    except kvclient.KVError as error:
        if error.outcome != "uncertain":
            raise
        if arguments.json:
            _print_json({"outcome": "uncertain"})
        raise CommandError(
            "outcome unknown: the write may have been applied, or may be applied later; check with "
            f"`kvnode get --latest` ({str(error).removeprefix(MAY_HAVE_APPLIED)})",
            status=UNCERTAIN,
        ) from error


def _show_version(arguments: Arguments, action: str, version: int) -> None:
    if arguments.json:
        _print_json({"outcome": "ok", "version": str(version)})
    else:
        print(f"{action} as version {version}" if terminal.is_terminal() else version)


def _state(version: int, value: bytes | None) -> dict[str, str | None]:
    """Return the JSON fields for a key's version and value. The version 0 means an absent key."""
    fields = {"version": str(version) if version else None}
    if value is not None:
        try:
            fields["value"] = value.decode()
        except UnicodeDecodeError:
            fields["value_base64"] = base64.b64encode(value).decode()
    return fields


def _print_json(fields: Mapping[str, object]) -> None:
    print(json.dumps(fields), flush=True)


def _has_consistency_option(arguments: Arguments) -> bool:
    """Return whether --consistency was passed. The level in a URL is only a default."""
    return bool(arguments.consistency) and not isinstance(arguments.consistency, DefaultText)
