"""Turns a record of a file, which is a table row or a JSON object, into a key and a value.

Without --key and --value, a record has the fields of an export. With either, it belongs to an
ordinary table, in which only the chosen columns have a meaning. An error about a column lists the
columns that were found.

An expiry removes its row, and other files use the names `expires` and `ttl` for their own data. So
unless `kvnode export` wrote such a column, --use-expiry or --ignore-expiry must say what it means.
"""

from __future__ import annotations

import base64
import math
import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import count, filterfalse
from typing import Any

from kvnode.cli.exports import cell_types, expiry, mongodb
from kvnode.cli.exports.options import Notes, Options
from kvnode.cli.exports.rows import (
    BASE64,
    COLLECTION,
    EXPIRES,
    ID,
    KEY,
    MEMBER,
    TTL,
    TYPE,
    TYPED_FIELDS,
    VALUE,
    WITHOUT_VALUE,
    BadRow,
    Row,
)
from kvnode.core.constants import KEY_BYTES_MAX
from kvnode.core.typed_keys import KeyType
from kvproto.text import exact_json
from kvproto.text.formatting import listed, printable

Record = Mapping[str, Any]
_LISTED_MAX = 40
"""The maximum number of column names listed in one message."""
_EXPORT_HEADER = frozenset((KEY, VALUE, EXPIRES, KEY + BASE64, VALUE + BASE64))
"""The columns that the tables exported by every release have."""
_TYPES = {each.word: each for each in KeyType}
_SCORE = re.compile(rb"[-+]?(inf|infinity|(\d+\.?\d*|\.\d+)(e[-+]?\d+)?)", re.IGNORECASE)
_ENTRY_ID = re.compile(rb"\d{1,20}-\d{1,20}")


def normalized(name: str) -> str:
    """Normalize a column name for comparison: ignore case, and treat spaces, hyphens and
    underscores alike.
    """
    return "_".join(name.replace("-", " ").replace("\ufeff", "").casefold().split())


def numbered(names: Sequence[str]) -> list[str]:
    """Make names unique. Columns that share the name `id` become `id (1)`, `id (2)` and so on."""
    counts, taken = Counter(names), set(names)
    free = {name: filterfalse(taken.__contains__, _numberings(name)) for name in taken}
    return [name if counts[name] == 1 else next(free[name]) for name in names]


def _numberings(name: str) -> Iterator[str]:
    return (f"{name} ({number})" for number in count(1))


def missing_column(names: Sequence[str], options: Options) -> str | None:
    """Return an error message if a required column is not among `names`."""
    found = set(map(normalized, [*names, *numbered(names)]))
    if options.is_export:
        found |= {name.removesuffix(BASE64) for name in found}
    key = KEY if options.key is None else options.key
    value = VALUE if options.is_export else options.value
    if _has_typed_columns(names, options):
        value = None  # The members of sets and lists have none.
    if normalized(key) not in found:
        column = mongodb.ID_FIELD if mongodb.ID_FIELD in names else "COLUMN"
        absent, advice = key, f"choose the key with --key {column}"
    elif value is not None and normalized(value) not in found:
        absent = value
        advice = "choose the value with --value COLUMN, or store whole rows with only --key "
        advice += shlex.quote(key)
    else:
        return None
    return f"there is no column {absent!r} (found: {_headings(numbered(names))}); {advice}"


def _has_typed_columns(names: Sequence[str], options: Options) -> bool:
    """Return whether rows can hold members. A column `type` alone is ignored like any other."""
    found = {normalized(name).removesuffix(BASE64) for name in names}
    return options.is_export and {TYPE, MEMBER} <= found


def _headings(names: Sequence[str]) -> str:
    starts = (printable(name[:40].encode(errors="backslashreplace")) for name in names)
    return listed(starts, _LISTED_MAX) or "none"


class Columns:
    """Maps the columns of an import file to their roles: key, value, collection and expiry."""

    def __init__(
        self, names: Sequence[str], options: Options, notes: Notes, separator: str | None = None
    ) -> None:
        """Find the column for each role.

        Args:
            names: The headings of a table, or the fields of a JSON object.
            options: The options of the import.
            notes: Receives warnings.
            separator: The separator of a table, or None for JSON.

        Raises:
            BadRow: A required column is missing or ambiguous.
        """
        if problem := missing_column(names, options):
            raise BadRow(problem)
        self.names = numbered(names)
        """The unique names of the columns, by which a record holds its cells."""
        self._options = options
        self._notes = notes
        self._is_json = separator is None
        self.has_export_header = not self._is_json and set(map(normalized, names)) >= _EXPORT_HEADER
        """Whether the file is a table with the header that `kvnode export` writes."""
        self._unwraps = self._is_json and (
            not options.is_export or options.pairs or mongodb.ID_FIELD in names
        )
        """Whether MongoDB's wrappers are removed from values. An export's values never change."""
        self._stores_record = options.key is not None and options.value is None
        wanted = {KEY: KEY if options.key is None else options.key}
        if options.is_export:
            coded = (KEY + BASE64, VALUE + BASE64, COLLECTION + BASE64)
            wanted |= {role: role for role in (VALUE, COLLECTION, *coded)}
            if _has_typed_columns(names, options):
                wanted |= {role: role for role in TYPED_FIELDS}
        elif options.value is not None:
            wanted[VALUE] = options.value
        if options.use_expiry or (options.is_export and not options.ignore_expiry):
            chosen = set(map(normalized, wanted.values()))
            wanted |= {role: role for role in (EXPIRES, TTL) if role not in chosen}
        self._columns = {
            role: column
            for role, name in wanted.items()
            if (column := self._find(role, name, names)) is not None
        }
        self.used = list(self.names if self._stores_record else self._columns.values())
        """The columns that `row` reads."""
        if self._stores_record and (new := [name for name in self.names if name not in names]):
            notes.add(f"columns with the same heading were stored as {_headings(new)}")
        self._parsers = self._find_parsers(names, separator)
        self._optional = [*self._named_by("optional", options.optional, names)]
        self._unused = [name for name in self.names if name not in self.used]
        if options.is_export and self._unused:
            notes.add(f"these columns were not imported: {_headings(self._unused)}")
        self._is_expiry_explicit = options.use_expiry or options.ignore_expiry
        if not options.is_export and not self._is_expiry_explicit:
            for name, heading in zip(self.names, names, strict=True):
                if normalized(heading) in (EXPIRES, TTL) and name not in self._columns.values():
                    raise _ambiguous_expiry(name)

    def _find(self, role: str, wanted: str, headings: Sequence[str]) -> str | None:
        """Return the column named `wanted`. A name that differs only in case or spacing also
        matches, if it is unique.
        """
        if wanted in self.names:
            return wanted
        similar = [
            name
            for name, heading in zip(self.names, headings, strict=True)
            if normalized(wanted) in (normalized(name), normalized(heading))
        ]
        if len(similar) > 1:
            advice = "rename one of them in the file"
            if role in (KEY, VALUE):
                other = VALUE if role == KEY else KEY
                also = f" --{other} {other}" if self._options.is_export else ""
                choices = (f"--{role} {shlex.quote(name)}{also}" for name in similar)
                advice = f"pass {listed(choices, last='or')}"
            found = _headings(self.names)
            raise BadRow(f"two columns are called {wanted!r} (found: {found}); {advice}")
        return similar[0] if similar else None

    def _find_parsers(
        self, headings: Sequence[str], separator: str | None
    ) -> dict[str, Callable[[str], Any]]:
        """Return the parser of each column that a flag gives a type. Raises BadRow."""
        parsers: dict[str, Callable[[str], Any]] = {}
        types: list[tuple[str, Sequence[str] | None, Callable[[str], Any]]] = [
            ("number", self._options.number, partial(cell_types.number, separator=separator)),
            ("boolean", self._options.boolean, cell_types.boolean),
            ("time", self._options.time, cell_types.time),
        ]
        for flag, wanted, parse in types:
            for name in self._named_by(flag, wanted, headings):
                if parsers.setdefault(name, parse) is not parse:
                    raise BadRow(f"both --{flag} and another type's flag name column {name!r}")
        return parsers

    def _named_by(
        self, flag: str, wanted_names: Sequence[str] | None, headings: Sequence[str]
    ) -> Iterator[str]:
        """Yield the stored columns that a flag names. Raises BadRow."""
        for wanted in wanted_names or ():
            if (name := self._find(flag, wanted, headings)) is None:
                found = _headings(self.names)
                raise BadRow(f"there is no column {wanted!r} for --{flag} (found: {found})")
            if name not in self.used:
                raise BadRow(f"--{flag} names column {name!r}, which --value leaves out")
            yield name

    def row(self, record: Record) -> Row:
        """Convert an input record to the row to store. Raises BadRow if the record is invalid."""
        if self._parsers:
            record = self._parsed(record)
        is_compound = isinstance(self._cell(record, KEY), dict | list)
        if is_compound and self._name(KEY) != mongodb.ID_FIELD:
            raise BadRow(f"the key in column {self._name(KEY)!r} must be a string or a number")
        key = self._data(record, KEY)
        if not key:
            raise BadRow(f"it has no key: column {self._name(KEY)!r} is empty")
        value = self._value(record)
        key_type = self._type(record) if TYPE in self._columns else None
        if value is None and key_type not in WITHOUT_VALUE:
            raise BadRow(f"it has no value: column {self._name(VALUE)!r} is null or empty")
        collection = self._data(record, COLLECTION) or b""
        if collection:
            collection = self._options.prefix + collection
        else:
            key = self._options.prefix + key
        if (size := len(key) + len(collection)) > KEY_BYTES_MAX:
            raise BadRow(
                f"a key has at most {KEY_BYTES_MAX:,} bytes, but this row's key has {size:,}"
            )
        expires_ms, ttl_s = self._expiry(record)
        row = Row(key, value or b"", expires_ms, collection, ttl_s, key_type)
        return row if key_type is None else self._with_member(row, key_type, record)

    def _parsed(self, record: Record) -> Record:
        """Return a table's record with the types that the flags give its columns."""
        parsed = dict(record)
        for name, parse in self._parsers.items():
            text = record[name].strip()
            try:
                parsed[name] = parse(text) if text else None
            except ValueError as error:
                raise BadRow(f"in column {name!r}, the value {text[:40]!r} {error}") from None
        return parsed

    def _value(self, record: Record) -> bytes | None:
        if self._stores_record:
            if empty := [x for x in self._optional if _is_empty(record[x])]:
                record = {name: cell for name, cell in record.items() if name not in empty}
            return _utf8(mongodb.plain_fields(record) if self._unwraps else record, "row")
        if (name := self._name(VALUE)) in self._parsers:
            return _utf8(record[name], VALUE)  # An empty cell is stored as null.
        if self._unwraps and name in record:
            record = {**record, name: mongodb.plain(record[name])}
        return self._data(record, VALUE)

    def _type(self, record: Record) -> KeyType | None:
        cell = self._cell(record, TYPE)
        word = "" if cell is None else normalized(_text(cell))
        if word not in ("", "value", *_TYPES):
            advice = "--key and --value import the rows as plain values"
            raise BadRow(f"the type {word[:40]!r} is none of {', '.join(_TYPES)}; {advice}")
        if word not in _TYPES and self._data(record, MEMBER):
            raise BadRow(f"it has a {MEMBER}, so it needs a {TYPE}: {', '.join(_TYPES)}")
        return _TYPES.get(word)

    def _with_member(self, row: Row, key_type: KeyType, record: Record) -> Row:
        """Complete the row of a typed key. Raises BadRow if its cells do not fit the type."""
        member, entry_id = self._data(record, MEMBER), self._data(record, ID) or b""
        if row.collection:
            raise BadRow(f"a {key_type.label} cannot be in a collection")
        if member is None and key_type is not KeyType.HYPERLOGLOG:
            raise BadRow(f"it has no member: column {self._name(MEMBER)!r} is null")
        if row.value and key_type in WITHOUT_VALUE:
            raise BadRow(f"a row of a {key_type.label} has a {MEMBER}, but no {VALUE}")
        if key_type is KeyType.SORTED_SET and not _SCORE.fullmatch(row.value):
            raise BadRow(f"the {VALUE} in a row of a sorted set must be the member's score")
        if key_type is not KeyType.STREAM:
            entry_id = b""
        elif not _ENTRY_ID.fullmatch(entry_id):
            raise BadRow(f"a row of a stream needs its entry's {ID}, such as 1798761599000-0")
        return row._replace(member=member or b"", entry_id=entry_id)

    def _name(self, role: str) -> str:
        return self._columns.get(role, role)

    def _cell(self, record: Record, role: str) -> Any:
        name = self._columns.get(role)
        cell = None if name is None else record[name]
        return mongodb.unwrapped(cell) if role in (KEY, EXPIRES, TTL) else cell

    def _data(self, record: Record, role: str) -> bytes | None:
        plain, coded = self._cell(record, role), self._cell(record, role + BASE64)
        if coded in (None, ""):
            return None if plain is None else _utf8(plain, role)
        if plain not in (None, ""):
            raise BadRow(f"it has both {role} and {role}{BASE64}: leave one of them empty")
        try:
            return base64.b64decode("".join(_text(coded).split()), validate=True)
        except ValueError:  # This includes binascii.Error.
            raise BadRow(f"the value in column {role}{BASE64} is not base64") from None

    def _expiry(self, record: Record) -> tuple[int, float]:
        """Return the `expires_ms` and `ttl_s` of a row."""
        given = [
            (role, text)
            for role in (EXPIRES, TTL)
            if (cell := self._cell(record, role)) is not None and (text := _text(cell).strip())
        ]
        if not given:
            return 0, 0.0
        if len(given) > 1:
            raise BadRow(f"it has both {EXPIRES} and {TTL}: leave one of them empty")
        [(role, text)] = given
        if expiry.is_never(text):
            return 0, math.inf
        if not self._is_expiry_explicit and not self._is_exported_expiry(record, role, text):
            raise _ambiguous_expiry(self._name(role))
        try:
            if role == TTL:
                is_number = isinstance(self._cell(record, TTL), exact_json.Number)
                return 0, expiry.parse_ttl(text, is_json_number=is_number)
            return expiry.parse_time(text, self._options.time_zone, self._notes), 0.0
        except ValueError as error:
            instead = " instead" if self._options.use_expiry else ""
            advice = f"if the column is not an expiry, pass --ignore-expiry{instead}"
            subject = f"in column {self._name(role)!r}, the value {text[:40]!r}"
            raise BadRow(f"{subject} {error} ({advice})") from None

    def _is_exported_expiry(self, record: Record, role: str, text: str) -> bool:
        """Return whether an expiry is in an export, to judge by the header or the JSON object."""
        if not self._is_json:
            return self.has_export_header
        if role != EXPIRES or self._unused or not expiry.has_export_format(text):
            return False
        return all(type(cell) is str for cell in record.values())  # A Number is a str too.


def _ambiguous_expiry(name: str) -> BadRow:
    return BadRow(
        f"column {name!r} may or may not be the expiry of each row. If it is, pass --use-expiry, "
        "which also skips rows that have expired. If it is ordinary data, pass --ignore-expiry"
    )


def _is_empty(cell: Any) -> bool:
    return cell is None or (isinstance(cell, str) and not cell.strip())


def _text(cell: Any) -> str:
    return cell if isinstance(cell, str) else exact_json.encode(cell)


def _utf8(cell: Any, role: str) -> bytes:
    try:
        return _text(cell).encode()
    except UnicodeEncodeError:
        raise BadRow(f"its {role} contains an unpaired surrogate") from None
