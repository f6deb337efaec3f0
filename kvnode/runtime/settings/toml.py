"""Reads typed settings from TOML, and reports invalid ones with their file and line.

Invariants:
- An unknown key is an error, and the message suggests the closest known key.
- A value of the wrong type is never converted.

tomllib keeps no positions, so line numbers come from a scan for headers and keys, and are omitted
where the scan finds none. Only TOML syntax errors have a column.
"""

from __future__ import annotations

import codecs
import math
import re
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from difflib import get_close_matches
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from kvproto.text.address import read_address

REQUIRED: Final = object()
"""Marks a setting that has no default."""
HTTP_PORT_OFFSET: Final = 1_000
"""The offset from a node's main port to its HTTP port, which serves metrics and health checks."""
PORT_MAX: Final = 65_535 - HTTP_PORT_OFFSET
TEXT_BYTES_MAX: Final = 4_096

_AT: Final = re.compile(r"(.*) \(at (?:line (\d+), column (\d+)|end of document)\)", re.DOTALL)
_KEY: Final = re.compile(r"""\s*([A-Za-z0-9_-]+|"[^"]*"|'[^']*')\s*=""")
_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")

TablePath = tuple[str | int, ...]
"""The path to a table, as keys and list indexes. ("node", 1) is the second [[node]]."""


class ConfigError(Exception):
    """The configuration is invalid. The message gives the location and the reason."""


def is_loopback(host: str) -> bool:
    """Return whether a host, with or without brackets, is a loopback address."""
    if host.lower() == "localhost":
        return True
    with suppress(ValueError):
        return ip_address(host.strip("[]")).is_loopback
    return False


def http_address(address: str) -> str:
    """Return the address at which the node at `address` serves metrics and health checks."""
    host, _, port = address.rpartition(":")
    return f"{host}:{int(port) + HTTP_PORT_OFFSET}"


class ServeError(Exception):
    """A node cannot start with the given options. The message is one line for the user."""


@dataclass(frozen=True, slots=True)
class Kind:
    """The allowed values of a setting, as a description and a predicate."""

    words: str
    allows: Callable[[object], bool]


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """The definition of one key: its allowed values, default, unit and description."""

    key: str
    kind: Kind
    default: object = REQUIRED
    derived_default: str = ""
    """Describes the default, if it depends on other settings and `default` is None."""
    unit: str = ""
    doc: str

    def refusal(self, value: object) -> str:
        """Return the error message for an invalid value."""
        expected = f"{self.key} must be {self.kind.words}"
        if type(value) in (int, float) and self.kind.allows(shown(value)):
            return f"{expected}, not the number {shown(value)}: put the value in quotes"
        return f"{expected}, not {shown(value)}"


def shown(value: object) -> str:
    """Format a value for an error message, in TOML syntax and at most 80 characters."""
    match value:
        case bool():
            text = str(value).lower()
        case str():
            text = '"' + value.encode("unicode_escape").decode().replace('"', '\\"') + '"'
        case int() if value.bit_length() > 1_000:
            text = "huge"  # str() may raise for such an integer
        case Mapping():
            text = "a table"
        case list():
            text = "a list"
        case _:
            text = str(value)
    return text if len(text) <= 80 else text[:77] + "..."


# --- validators for setting values ----------------------------------------------------------------


def whole(low: int, high: int) -> Kind:
    """Return a validator for integers from `low` to `high`."""

    def allows(value: object) -> bool:
        return isinstance(value, int) and not isinstance(value, bool) and low <= value <= high

    return Kind(f"a whole number from {low} to {high}", allows)


def number(low: float, high: float) -> Kind:
    """Return a validator for finite numbers from `low` to `high`."""

    def allows(value: object) -> bool:
        if isinstance(value, bool) or not isinstance(value, int | float):
            return False
        return math.isfinite(value) and low <= value <= high

    return Kind(f"a number from {low:.16g} to {high:.16g}", allows)


def power_of_two(high: int) -> Kind:
    """Return a validator for powers of two up to `high`."""
    small = whole(1, high)
    return Kind(
        f"a power of two from 1 to {high}",
        lambda value: small.allows(value) and isinstance(value, int) and value.bit_count() == 1,
    )


def one_of(choices: Iterable[str]) -> Kind:
    """Return a validator that accepts only the given strings."""
    listed = tuple(choices)
    return Kind("one of " + ", ".join(f'"{choice}"' for choice in listed), listed.__contains__)


def text(bytes_max: int = TEXT_BYTES_MAX) -> Kind:
    """Return a validator for printable text, which may be empty."""

    def allows(value: object) -> bool:
        return isinstance(value, str) and value.isprintable() and len(value.encode()) <= bytes_max

    return Kind(f"printable text of at most {bytes_max} bytes", allows)


def name(bytes_max: int) -> Kind:
    """Return a validator for non-empty printable text."""
    printable = text(bytes_max)
    return Kind(
        f"printable text of 1 to {bytes_max} bytes",
        lambda value: value != "" and printable.allows(value),
    )


TRUE_OR_FALSE: Final = Kind("true or false", lambda value: isinstance(value, bool))
NODE_ID: Final = Kind(
    'a name of 1 to 64 letters, digits, "_", "." or "-" that begins with a letter or digit',
    lambda value: isinstance(value, str) and _ID.fullmatch(value) is not None,
)
ADDRESS: Final = Kind(
    f'"host:port" with a port from 1 to {PORT_MAX}',
    lambda value: isinstance(value, str) and address_fault(value) is None,
)


def address_fault(address: str) -> str | None:
    """Return why a host:port address is invalid, or None if it is valid.

    The highest ports are excluded, because the HTTP port is `HTTP_PORT_OFFSET` above the node's.
    """
    try:
        read_address(address, PORT_MAX)
    except ValueError as fault:
        return str(fault)
    return None


# --- files ----------------------------------------------------------------------------------------


def read_text(path: Path) -> str:
    """Return the text of a configuration file.

    Raises:
        ConfigError: The file is missing, unreadable or not UTF-8.
    """
    try:
        raw = path.read_bytes()
    except FileNotFoundError:
        raise ConfigError(f"file not found: {path}") from None
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    if raw[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE) or b"\0" in raw[:2]:
        raise ConfigError(f"{path}: the file is UTF-16; save it as UTF-8")
    try:
        return raw.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = raw.count(b"\n", 0, error.start) + 1
        column = error.start - raw.rfind(b"\n", 0, error.start)
        raise ConfigError(f"{path}:{line}:{column}: not UTF-8 text") from error


@dataclass(frozen=True, slots=True)
class Source:
    """A parsed TOML file, with the line numbers of its tables and keys."""

    file: str
    data: dict[str, Any]
    lines: Mapping[tuple[TablePath, str], int]
    text: str

    @classmethod
    def read(cls, path: Path) -> Source:
        """Read and parse a file.

        Raises:
            ConfigError: The file is unreadable or not valid TOML.
        """
        return cls.parse(read_text(path), str(path))

    @classmethod
    def parse(cls, content: str, file: str) -> Source:
        """Parse the text of a file.

        Raises:
            ConfigError: The text is not valid TOML.
        """
        try:
            data = tomllib.loads(content)
        except tomllib.TOMLDecodeError as error:
            raise ConfigError(f"{file}:{_toml_fault(str(error), content)}") from error
        except ValueError as error:  # int() rejects numbers with thousands of digits
            raise ConfigError(f"{file}: cannot be read: a number is too long") from error
        except RecursionError:
            raise ConfigError(f"{file}: cannot be read: too deeply nested") from None
        return cls(file, data, _scan(content), content)

    def line(self, path: TablePath, key: str = "") -> int | None:
        """Return the 1-based line of a key, or else of its table, or None if neither was found."""
        return self.lines.get((path, key)) or self.lines.get((path, ""))

    def error(self, what: str, path: TablePath = (), key: str = "") -> ConfigError:
        """Return a ConfigError with the message `what`, prefixed by the file and line."""
        line = self.line(path, key)
        return ConfigError(f"{self.file}:{line}: {what}" if line else f"{self.file}: {what}")

    def settings(
        self, table: object, allowed: Sequence[Setting], *, path: TablePath, label: str
    ) -> dict[str, Any]:
        """Return the value of every allowed setting in a table, with defaults filled in.

        Raises:
            ConfigError: A key is unknown, missing or invalid.
        """
        if not isinstance(table, dict):
            raise self.error(f"{label} must be a table, not {shown(table)}", path)
        self.refuse_unknown(table, [setting.key for setting in allowed], path=path, label=label)
        return {
            setting.key: self._value(table.get(setting.key, setting.default), setting, path, label)
            for setting in allowed
        }

    def refuse_unknown(
        self, table: Mapping[str, object], known: Sequence[str], *, path: TablePath, label: str
    ) -> None:
        """Raise ConfigError, with the nearest known key, if the table has an unknown one."""
        for key in table:
            if key not in known:
                near = get_close_matches(key, known, n=1, cutoff=0.5)
                hint = (
                    f'did you mean "{near[0]}"?' if near else ("valid keys are ") + ", ".join(known)
                )
                where = path if self.line(path, key) or path else (key,)
                raise self.error(f"{label}: unknown key {shown(key)}: {hint}", where, key)

    def _value(self, value: object, setting: Setting, path: TablePath, label: str) -> object:
        if value is REQUIRED:
            raise self.error(f"{label}: {setting.key} is missing", path)
        if value is setting.default or setting.kind.allows(value):
            return value
        what = f"{label}: {setting.refusal(value)}"
        if setting.kind is ADDRESS and isinstance(value, str):
            what = f"{label}: {setting.key} {shown(value)}: {address_fault(value)}"
        raise self.error(what, path, setting.key)


def _toml_fault(message: str, content: str) -> str:
    """Format a tomllib error as "line:column: message"."""
    found = _AT.fullmatch(message)
    what, line, column = found.groups() if found else (message, None, None)
    ends = content.split("\n")
    place = f"{line or len(ends)}:{column or len(ends[-1]) + 1}"
    return f"{place}: not valid TOML: {what[:1].lower()}{what[1:]}"


def _scan(content: str) -> dict[tuple[TablePath, str], int]:
    """Return the first line of each key and of each table. A table is listed under the key ""."""
    lines: dict[tuple[TablePath, str], int] = {}
    table: TablePath = ()
    places: dict[TablePath, int] = {}
    for at, line in enumerate(content.replace("\r\n", "\n").split("\n"), 1):
        if line.lstrip().startswith("["):
            table = _header(line, places) or table
            lines.setdefault((table, ""), at)
        elif found := _KEY.match(line):
            lines.setdefault((table, found[1].strip("\"'")), at)
    return lines


def _header(line: str, places: dict[TablePath, int]) -> TablePath | None:
    """Return the table path of a header line, or None if the line is not a valid header."""
    try:
        inside: object = tomllib.loads(line)
    except tomllib.TOMLDecodeError:
        return None
    path: TablePath = ()
    while isinstance(inside, dict) and inside:
        key, inside = next(iter(inside.items()))
        path = (*path, key)
    if isinstance(inside, list):
        places[path] = places.get(path, -1) + 1
        path = (*path, places[path])
    return path
