"""Reads the size of a typed key and one page of its members, with read-only Redis commands."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, assert_never

from kvnode.browser.documents import PAGE_ROWS, Json, preview
from kvnode.core.typed_keys import KeyType
from kvnode.redis.execution.dispatch import waves_of
from kvnode.redis.procedures.steps import Steps, within
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.server.reply_trees import fill
from kvnode.redis.state.session import Session
from kvnode.redis.values.cursors import cursor_of
from kvproto import kv_pb2

_LAYOUTS = {
    KeyType.HASH: (b"HLEN", ("Field", "Value")),
    KeyType.SET: (b"SCARD", ("Member",)),
    KeyType.SORTED_SET: (b"ZCARD", ("Member", "Score")),
    KeyType.LIST: (b"LLEN", ("Index", "Item")),
    KeyType.STREAM: (b"XLEN", ("ID", "Fields")),
    KeyType.HYPERLOGLOG: (b"PFCOUNT", ()),
}
"""For each type, the command that counts its members, and the columns of its table."""
_FIRST_MEMBERS = 5
_COUNT_S = 5.0
_TOO_SLOW = f"the members were not counted within {_COUNT_S:.0f} s; open the key to see them"


class FirstMembers(NamedTuple):
    """The size of a typed key, and its first few members as one line."""

    total: int
    text: bytes
    has_more: bool
    bytes_read: int


def first_members(
    session: Session, keys: Mapping[bytes, KeyType]
) -> Steps[dict[bytes, FirstMembers | CommandError]]:
    """Read several keys in one pipeline. The caller must have checked the right to read them."""
    counts = {key: (_LAYOUTS[key_type][0], key) for key, key_type in keys.items()}
    reads = {key: words for key in keys if (words := _first_command(key, keys[key]))}
    starts = dict(zip(reads, (yield from _run_all(session, [*reads.values()])), strict=True))
    totals = yield from within(_COUNT_S, _run_all(session, [*counts.values()]), _TOO_SLOW)
    found: dict[bytes, FirstMembers | CommandError] = {}
    for key, total in zip(keys, totals, strict=True):
        start = starts.get(key, [])
        if errors := [each for each in (start, total) if isinstance(each, CommandError)]:
            found[key] = errors[0]
            continue
        texts = _member_texts(keys[key], start)
        shown = texts[:_FIRST_MEMBERS]
        has_more = 0 < len(shown) < int(total)
        found[key] = FirstMembers(int(total), b", ".join(shown), has_more, sum(map(len, texts)))
    return found


def _first_command(key: bytes, key_type: KeyType) -> tuple[bytes | int, ...]:
    match key_type:
        case KeyType.HASH | KeyType.SET:
            name = b"HSCAN" if key_type is KeyType.HASH else b"SSCAN"
            return name, key, 0, b"COUNT", _FIRST_MEMBERS
        case KeyType.SORTED_SET | KeyType.LIST:
            name = b"LRANGE" if key_type is KeyType.LIST else b"ZRANGE"
            return name, key, 0, _FIRST_MEMBERS - 1
        case KeyType.STREAM:
            return b"XRANGE", key, b"-", b"+", b"COUNT", 1
        case KeyType.HYPERLOGLOG:
            return ()
        case unknown:
            assert_never(unknown)


def _member_texts(key_type: KeyType, reply: list[Any]) -> list[bytes]:
    """Return a text for each member in the reply to `_first_command`."""
    match key_type:
        case KeyType.HASH:
            return _pairs(reply[1])
        case KeyType.SET:
            return [*reply[1]]
        case KeyType.STREAM:
            return [b"%s: %s" % (entry_id, b", ".join(_pairs(cells))) for entry_id, cells in reply]
        case _:
            return reply


def _pairs(cells: list[bytes]) -> list[bytes]:
    return [*map(b"=".join, zip(cells[::2], cells[1::2], strict=True))]


def members(session: Session, key: bytes, key_type: KeyType, cursor: bytes) -> Steps[Json]:
    """Return a page of members. The caller must have checked the right to read the key."""
    counter, columns = _LAYOUTS[key_type]
    total = yield from _run(session, counter, key)
    rows, cursor = yield from _page(session, key, key_type, cursor)
    return {
        "total": int(total),
        "columns": columns,
        "rows": [[preview(cell) for cell in row] for row in rows],
        "cursor": cursor.hex(),
    }


def _page(
    session: Session, key: bytes, key_type: KeyType, cursor: bytes
) -> Steps[tuple[list[Any], bytes]]:
    """Return the rows at a cursor and the next cursor. Ordered types read one row ahead."""
    match key_type:
        case KeyType.HASH | KeyType.SET:
            name, width = (b"HSCAN", 2) if key_type is KeyType.HASH else (b"SSCAN", 1)
            cursor, cells = yield from _run(session, name, key, cursor or 0, b"COUNT", PAGE_ROWS)
            rows = [cells[at : at + width] for at in range(0, len(cells), width)]
            return rows, b"" if cursor == b"0" else cursor
        case KeyType.SORTED_SET:
            start = cursor_of(cursor or b"0")
            end = start + PAGE_ROWS
            rows = yield from _run(session, b"ZRANGE", key, start, end, b"WITHSCORES")
            return rows[:PAGE_ROWS], b"%d" % end if len(rows) > PAGE_ROWS else b""
        case KeyType.LIST:
            start = cursor_of(cursor or b"0")
            items = yield from _run(session, b"LRANGE", key, start, start + PAGE_ROWS)
            rows = [(b"%d" % index, item) for index, item in enumerate(items, start)]
        case KeyType.STREAM:
            entries = yield from _run(
                session, b"XRANGE", key, cursor or b"-", b"+", b"COUNT", PAGE_ROWS + 1
            )
            rows = [(entry_id, b", ".join(_pairs(cells))) for entry_id, cells in entries]
        case KeyType.HYPERLOGLOG:
            rows = []
        case unknown:
            assert_never(unknown)
    return rows[:PAGE_ROWS], rows[PAGE_ROWS][0] if len(rows) > PAGE_ROWS else b""


def _run(session: Session, *words: bytes | int) -> Steps[Any]:
    """Run a command, and return its reply as bytes or nested lists of bytes."""
    (reply,) = yield from _run_all(session, [words])
    if isinstance(reply, CommandError):
        raise reply
    return reply


def _run_all(session: Session, commands: Sequence[Sequence[bytes | int]]) -> Steps[list[Any]]:
    """Run commands as a pipeline, and return the reply or the error of each."""
    encoded = [[x if isinstance(x, bytes) else b"%d" % x for x in words] for words in commands]
    replies: list[Any] = []
    for wave in waves_of(session, encoded):
        for reply in (yield from wave.run(session)):
            if isinstance(reply, CommandError):
                replies.append(reply)
            else:
                tree = kv_pb2.CommandReply()
                fill(tree, reply)  # Some commands return replies that are already encoded.
                replies.append(_plain(tree))
    return replies


def _plain(reply: kv_pb2.CommandReply) -> Any:
    match reply.WhichOneof("kind"):
        case "array":
            return [_plain(each) for each in reply.array.items]
        case "integer":
            return b"%d" % reply.integer
        case "real":
            return repr(reply.real).removesuffix(".0").encode()
        case _:
            return reply.data
