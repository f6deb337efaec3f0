"""The size of a page, and the token that names the next one. This module does no I/O.

Tokens travel in URLs, so they have only letters, digits, `-` and `_`. A checksum ties each to its
query, so that a damaged token or that of another query raises, and does not skip rows.
"""

from __future__ import annotations

import base64
from zlib import crc32

from kvclient._base.url_text import from_url_text
from kvclient.bounds import KEY_BYTES, PAGE_ITEMS
from kvclient.errors import InvalidRequest

_CHECKSUM_BYTES = 4
_LONGEST_TOKEN = 8 * KEY_BYTES


def page_size(size: int) -> int:
    """Validate and return the number of items of a page."""
    if isinstance(size, bool) or not isinstance(size, int):
        raise TypeError(f"the size of a page must be an int, got {type(size).__name__}")
    if not 1 <= size <= PAGE_ITEMS:
        raise InvalidRequest(f"the size of a page must be 1 to {PAGE_ITEMS:,}, got {size:,}")
    return size


def token_for(position: bytes, scope: tuple[object, ...]) -> str:
    """Return the token of a position. The `repr` of `scope` identifies the query."""
    checksum = crc32(ascii(scope).encode() + position).to_bytes(_CHECKSUM_BYTES, "big")
    return base64.urlsafe_b64encode(checksum + position).decode().rstrip("=")


def position_of(token: str | None, scope: tuple[object, ...]) -> bytes | None:
    """Return the position in a token, or None for the start. Raise InvalidRequest for any other."""
    if token is None or token == "":
        return None
    if not isinstance(token, str):
        raise TypeError(f"a page token must be a str, got {type(token).__name__}")
    try:
        position = from_url_text(token[:_LONGEST_TOKEN] + "==")[_CHECKSUM_BYTES:]
    except ValueError:
        position = b""
    if not position or token_for(position, scope) != token:
        raise InvalidRequest("invalid page token: pass the `next` of a page of the same query")
    return position
