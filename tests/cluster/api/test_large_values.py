"""Large values are staged in chunks before their turn, also by handoff and by rebalancing."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from kvnode.core.base.batch import Family
from kvnode.runtime.disk.staging import STAGED_FROM
from kvnode.storage import chunks
from kvnode.storage.engine import open_read_only
from tests.support.processes.cluster_state import are_alone, keys_of, pending
from tests.support.processes.nodes import NO_SUSPICION, Nodes, grown, until

pytestmark = pytest.mark.slow


def held(store: Path, family: Family) -> tuple[int, int]:
    """Return how many large values a store holds in chunks, and how many in one piece."""
    reader = open_read_only(store)
    try:
        values = [value for _, value in reader._open_store()._families[family].items()]
    finally:
        reader.close()
    in_chunks = [value for value in values if value.startswith(chunks.CHUNK_REFERENCE)]
    return len(in_chunks), sum(len(value) >= STAGED_FROM for value in values)


def test_large_hints_and_rebalanced_values_are_stored_in_chunks(
    cluster: Callable[..., Nodes],
) -> None:
    nodes = cluster(4, settings=NO_SUSPICION)  # A suspicion would change the number of hints.
    value = os.urandom(2 * STAGED_FROM)
    with grown(nodes), nodes.client("n1") as db:
        keys = keys_of(db, "n4", count=16)
        nodes.kill("n4")
        # A put that two other replicas acknowledge before the failure is detected gets no hint.
        until(lambda: are_alone(db, "n1", "n2", "n3"), what="noticing that n4 is dead")
        for key in keys:
            db.put(key, value)
        until(lambda: pending(db, "n4") == len(keys), what="hints")
        hints = [held(nodes.store(name), Family.HINTS) for name in ("n1", "n2", "n3")]
        assert [sum(each) for each in zip(*hints, strict=True)] == [len(keys), 0]
        nodes.start("n4")
        until(lambda: not pending(db, "n4"), what="their delivery")
        assert held(nodes.store("n4"), Family.RECORDS) == (len(keys), 0)
        status, printed = nodes.run("add", "--yes")
        assert status == 0, printed
        moved, whole = held(nodes.local.directory / "n5" / "store", Family.RECORDS)
        assert moved
        assert whole == 0
        assert db.get_many(keys) == [value] * len(keys)
