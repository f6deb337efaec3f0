"""Encodes and decodes HTTP/2 header blocks (RFC 7541) with the `hpack` package, within a size
limit.
"""

from __future__ import annotations

import logging
from typing import Final

from hpack import Decoder, Encoder, HPACKError, OversizedHeaderListError

from kvproto.transport.frames import ProtocolError

HEADERS_BYTES_MAX: Final = 1 << 14
"""The size limit in bytes of a header block, encoded or decoded. gRPC's C core has the same
limit.
"""

# At DEBUG level hpack logs whole header blocks, which would put passwords into the log.
for _name in ("hpack.hpack", "hpack.table"):
    logging.getLogger(_name).setLevel(logging.INFO)


def encode_headers(headers: dict[str, str]) -> bytes:
    """Encode headers with HPACK, without using or changing the receiver's dynamic table."""
    never_indexed = [(name, value, True) for name, value in headers.items()]
    return Encoder().encode(never_indexed, huffman=False)


class HeaderDecoder:
    """Decodes the header blocks of one connection, in the order in which they arrive.

    The decoder keeps HPACK's default dynamic table of 4 KiB, because the sender may use that table
    until it has received our SETTINGS frame.
    """

    def __init__(self) -> None:
        self._decoder = Decoder(max_header_list_size=HEADERS_BYTES_MAX)

    def decode(self, block: bytes) -> dict[str, str]:
        """Return the headers of a block.

        Raises:
            ProtocolError: the block is malformed or too large.
        """
        # Hide hpack's error messages: they quote the header block, which may hold a password.
        try:
            pairs = self._decoder.decode(block, raw=True)
        except OversizedHeaderListError:
            raise ProtocolError(f"headers of more than {HEADERS_BYTES_MAX:,} bytes") from None
        except HPACKError:
            raise ProtocolError("headers that are not valid HPACK") from None
        return {name.decode("latin-1"): value.decode("latin-1") for name, value in pairs}
