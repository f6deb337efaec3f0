"""The waiters of `get_or_set` share computations under repeated invalidations, on real nodes."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack

import pytest

from tests.support.tiers import long_except

pytestmark = pytest.mark.slow

READERS, READS = 12, 3


@pytest.mark.parametrize("is_collection", long_except([False, True], True), ids=["delete", "clear"])
def test_waiters_share_computations_and_get_no_outdated_result(trio, is_collection):
    source = acknowledged = 0
    computed = []

    def compute():
        computed.append(number := source)
        # No result can be stored, because a later invalidation precedes its end.
        began = time.monotonic()
        while acknowledged <= number or time.monotonic() < began + 0.5:
            assert time.monotonic() < began + 60
            time.sleep(0.01)
        return number

    def keys_of(db):
        return (db.collection("shared") if is_collection else db).as_json()

    def read(db):
        for _ in range(READS):
            least = acknowledged
            assert keys_of(db).get_or_set("shared page", compute, lease=60, wait=120) >= least

    with ExitStack() as stack, ThreadPoolExecutor(READERS) as pool:
        db, *clients = (stack.enter_context(trio.client(timeout=60)) for _ in range(4))
        readers = [pool.submit(read, clients[number % 3]) for number in range(READERS)]
        while wait(readers, timeout=0.25).not_done:
            source += 1
            db.collection("shared").clear() if is_collection else db.delete("shared page")
            acknowledged = source
        for each in readers:
            each.result()
        assert keys_of(db).get("shared page") is None
    # Each read needs at most two computations. Without sharing, there would be one for every read.
    assert len(computed) <= READERS * READS // 2
