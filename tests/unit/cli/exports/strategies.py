"""Hypothesis strategies for the rows of an export."""

from __future__ import annotations

from hypothesis import strategies as st

from kvnode.cli.exports.rows import Row

texts = st.text().map(lambda text: text.encode(errors="replace"))

rows = st.builds(
    Row,
    st.binary(min_size=1, max_size=9) | texts.filter(lambda data: 0 < len(data) < 4096),
    st.binary() | texts,
    st.integers(0, 2**62),
    ttl_s=st.just(0.0),
    key_type=st.none(),
    member=st.just(b""),
    entry_id=st.just(b""),
)


def exports(**limits):
    """Return a strategy for the rows of one export, which has each key once."""
    return st.lists(rows, unique_by=lambda row: (row.collection, row.key), **limits)
