"""Contexts and watermarks from clients.

Input: the cluster key, the storage key and a context. The context is tried as it is, and again with
a valid MAC, which no fuzzer could guess.
"""

from __future__ import annotations

from contextlib import suppress

from kvclient._sessions.session import lacking, seen_in
from kvnode.core.versions import context as contexts
from kvnode.core.versions.context import ForgedContext
from tests.soak.fuzz.inputs import fields, joined
from tests.unit.core.builders import CLUSTER_KEY, KEY, context


def seeds():
    valid = context(), context("a1", "b7"), context("a1", single=("a3", "c2"))
    return [
        joined(CLUSTER_KEY, KEY, contexts.sign_context(CLUSTER_KEY, KEY, each)) for each in valid
    ]


def _opened(secret, key, sealed):
    try:
        return contexts.open_context(secret, key, sealed)
    except ForgedContext:
        return None


def check(data):
    secret, key, given = fields(data, 3)
    secret = secret[:64] or CLUSTER_KEY
    body = given[: -contexts.MAC_BYTES]
    signed = body + contexts._mac(secret, key, body)
    for sealed in {given, signed} - {b""}:
        found = _opened(secret, key, sealed)
        assert found is None or sealed == signed, "a forged context was accepted"
        if found is not None:
            assert seen_in(sealed) == (found.vector, found.dots), "the client reads it differently"
            assert _opened(secret, key + b"x", sealed) is None
        assert not lacking(sealed, sealed)
    with suppress(ForgedContext):
        watermark = contexts.open_watermark(given)
        assert contexts.open_watermark(contexts.widen_watermark(given, context())) == watermark
