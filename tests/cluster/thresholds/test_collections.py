"""A collection that is large enough to be compared by chunk digests survives the loss of a node."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.core.jobs.antientropy.exchange import PAGE
from kvnode.core.jobs.antientropy.range_cursor import FEW
from tests.support import measurements
from tests.support.processes.outages import NO_SUSPICION, Recovery, rig_for
from tests.support.scale import scaled
from tests.support.tiers import long_except

pytestmark = pytest.mark.slow


ENTRIES = scaled(5_000, soak=200_000)
MISSED = 50


def entries(numbers: range) -> dict[bytes, bytes]:
    return {b"%08d" % number: b"value %d" % number for number in numbers}


@pytest.mark.timeout(scaled(240, soak=3_600))
@pytest.mark.parametrize(
    "recovery",
    long_except([Recovery.ANTI_ENTROPY, Recovery.WIPE], Recovery.ANTI_ENTROPY),
    ids=["killed", "wiped"],
)
def test_a_restarted_node_catches_up_on_a_large_collection(
    tmp_path: Path, recovery: Recovery
) -> None:
    assert ENTRIES > FEW * PAGE
    with rig_for(tmp_path, recovery, limits=NO_SUSPICION) as rig:
        rig.put(entries(range(ENTRIES)), collection=b"room")
        with rig.outage():
            rig.put(entries(range(ENTRIES, ENTRIES + MISSED)), collection=b"room")
        measurements.report_measurements(
            f"{ENTRIES:,} entries, {recovery.value}",
            converged_after=f"{rig.converged_after_s:.1f} s",
        )
        if recovery is Recovery.WIPE:
            rig.check_recovered_by_its_mechanism(ENTRIES)
            # Streaming compares no digests. The next repair does, on the streamed records.
            rig.recovery = Recovery.ANTI_ENTROPY
            with rig.outage():
                rig.put(entries(range(ENTRIES + MISSED, ENTRIES + 2 * MISSED)), collection=b"room")
        rig.check_recovered_by_its_mechanism(MISSED)
        rig.wait_total("exchange_digest_comparisons", 1)
        rig.stop_and_check_replicas()
