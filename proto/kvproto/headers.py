"""Encodes and decodes HTTP/2 header blocks (RFC 7541) with the `hpack` package, within a size
limit.
"""

from __future__ import annotations

import logging
from typing import Final

from hpack import Decoder, Encoder, HPACKError, OversizedHeaderListError
from hpack.table import HeaderTable

from kvproto.frames import ProtocolError

HEADERS_BYTES_MAX: Final = 1 << 14
"""The limit on a header block, both encoded and decoded. gRPC's own implementation has the same."""

# At DEBUG level hpack logs whole blocks, so a program that logs everything would log its password.
for _name in ("hpack.hpack", "hpack.table"):
    logging.getLogger(_name).setLevel(logging.INFO)


class _EmptyTable(HeaderTable):
    """Makes the encoder spell out every name: 0.2.0 knows only a part of the static table."""

    def search(self, name: bytes, value: bytes) -> None:
        """Find nothing."""


def encode_headers(headers: dict[str, str]) -> bytes:
    """Return a block of plain literals, which neither uses nor changes the receiver's tables."""
    encoder = Encoder()
    encoder.header_table = _EmptyTable()
    never_indexed = [(name, value, True) for name, value in headers.items()]
    return encoder.encode(never_indexed, huffman=False)


class HeaderDecoder:
    """Decodes the header blocks of one connection, in the order in which they arrive.

    It keeps the default table of 4 KiB, which a sender may use until it has seen our settings.
    """

    def __init__(self) -> None:
        self._decoder = Decoder(max_header_list_size=HEADERS_BYTES_MAX)

    def decode(self, block: bytes) -> dict[str, str]:
        """Return the headers of a block.

        Raises:
            ProtocolError: the block is malformed or too large.
        """
        # The messages of hpack quote the block, which may hold a password.
        try:
            pairs = self._decoder.decode(block, raw=True)
        except OversizedHeaderListError:
            raise ProtocolError(f"headers of more than {HEADERS_BYTES_MAX:,} bytes") from None
        except HPACKError:
            raise ProtocolError("headers that are not valid HPACK") from None
        return {name.decode("latin-1"): value.decode("latin-1") for name, value in pairs}
