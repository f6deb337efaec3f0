"""Reads the size of a typed key and one page of its members, with read-only Redis commands."""

from __future__ import annotations

from typing import Any, assert_never

from kvnode.browser.documents import PAGE_ROWS, Json, preview
from kvnode.redis.execution.dispatch import waves_of
from kvnode.redis.procedures.steps import Steps
from kvnode.redis.protocol.replies import CommandError
from kvnode.redis.server.reply_trees import fill
from kvnode.redis.state.session import Session
from kvnode.redis.values.cursors import cursor_of
from kvproto import kv_pb2
from kvproto.typed_keys import KeyType

_LAYOUTS = {
    KeyType.HASH: (b"HLEN", ("Field", "Value")),
    KeyType.SET: (b"SCARD", ("Member",)),
    KeyType.SORTED_SET: (b"ZCARD", ("Member", "Score")),
    KeyType.LIST: (b"LLEN", ("Index", "Item")),
    KeyType.STREAM: (b"XLEN", ("ID", "Fields")),
    KeyType.HYPERLOGLOG: (b"PFCOUNT", ()),
}
"""For each type, the command that counts its members, and the columns of its table."""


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
            rows = [
                (entry_id, b", ".join(map(b"=".join, zip(cells[::2], cells[1::2], strict=True))))
                for entry_id, cells in entries
            ]
        case KeyType.HYPERLOGLOG:
            rows = []
        case unknown:
            assert_never(unknown)
    return rows[:PAGE_ROWS], rows[PAGE_ROWS][0] if len(rows) > PAGE_ROWS else b""


def _run(session: Session, *words: bytes | int) -> Steps[Any]:
    """Run a command, and return its reply as bytes or nested lists of bytes."""
    command = [word if isinstance(word, bytes) else b"%d" % word for word in words]
    (reply,) = yield from next(waves_of(session, [command])).run(session)
    if isinstance(reply, CommandError):
        raise reply
    tree = kv_pb2.CommandReply()
    fill(tree, reply)  # Some commands return replies that are already encoded.
    return _plain(tree)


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
