"""Session tokens, which an application may receive from a browser.

The input is tried as the token's text, and as its contents before compression and Base64.
"""

from __future__ import annotations

import base64
import zlib

from kvclient._base.key_names import Entry
from kvclient._sessions.session import Session, pack_pairs
from kvclient._sessions.tokens import SeenVersions, TokenContents, encoded
from kvclient.errors import InvalidRequest
from kvnode.core.versions.context import sign_context
from tests.unit.core.builders import CLUSTER_KEY, KEY, context

_CONTEXT = sign_context(CLUSTER_KEY, KEY, context("a1", single=("b3",)))


def seeds():
    pairs = pack_pairs([(1, 5), (2, 7)])
    tokens = [
        encoded(
            TokenContents(
                b"c" * 16, 8, [SeenVersions("default", key, _CONTEXT, pairs)], [(3, pairs)]
            )
        )
        for key in (b"k", Entry(b"cart", b"k"))
    ]
    contents = [zlib.decompress(base64.urlsafe_b64decode(token)) for token in tokens]
    return [tokens[0].encode(), *contents]


def check(data):
    for token in (data.decode("latin-1"), base64.urlsafe_b64encode(zlib.compress(data)).decode()):
        try:
            session = Session(token)
        except InvalidRequest:
            continue
        exported = session.export()
        assert Session(exported).export() == exported
        for (keyspace, key), entry in list(session._entries.items()):
            assert session.recall(keyspace, key, entry.partition)[0] == entry.context
            session._merged(entry, _CONTEXT)
            session._evict()
