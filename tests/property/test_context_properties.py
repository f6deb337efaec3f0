"""Properties of kvnode.core.versions.context: only contexts that the cluster issued are valid."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.keys import encode_key
from kvnode.core.versions.context import ForgedContext, open_context, sign_context
from kvnode.core.versions.dvvset import Context, Dot

pytestmark = pytest.mark.slow

CLUSTER_KEY = b"the key that the cluster got at birth"[:32]
KEY, OTHER_KEY = encode_key("default", b"k"), encode_key("default", b"l")
_ACTORS = st.integers(1, (1 << 64) - 1)
contexts = st.builds(
    lambda vector, dots: Context(vector, frozenset(d for d in dots if d.actor not in vector)),
    st.dictionaries(_ACTORS, st.integers(1, 1 << 60), max_size=5),
    st.lists(st.builds(Dot, _ACTORS, st.integers(1, 1 << 60)), max_size=5),
)


@given(contexts)
def test_signed_context_round_trips(context: Context) -> None:
    assert open_context(CLUSTER_KEY, KEY, sign_context(CLUSTER_KEY, KEY, context)) == context


@given(contexts, st.data())
def test_any_flipped_or_missing_byte_is_refused(context: Context, data: st.DataObject) -> None:
    sealed = sign_context(CLUSTER_KEY, KEY, context)
    place = data.draw(st.integers(0, len(sealed) - 1))
    flip = data.draw(st.integers(1, 255))
    _assert_refused(sealed[:place] + bytes([sealed[place] ^ flip]) + sealed[place + 1 :])
    _assert_refused(sealed[: data.draw(st.integers(1, len(sealed) - 1))])
    _assert_refused(sealed + b"\x00")


@given(contexts)
def test_context_of_another_key_or_cluster_is_refused(context: Context) -> None:
    _assert_refused(sign_context(CLUSTER_KEY, OTHER_KEY, context))
    _assert_refused(sign_context(bytes(32), KEY, context))


@given(st.binary(min_size=1, max_size=100))
def test_random_bytes_are_refused(noise: bytes) -> None:
    _assert_refused(noise)


def _assert_refused(data: bytes) -> None:
    with pytest.raises(ForgedContext):
        open_context(CLUSTER_KEY, KEY, data)
