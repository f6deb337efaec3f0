"""The space of deleted, expired and emptied typed keys comes back, also on a node that was down."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.redis.procedures.steps import REQUESTS_PER_STEP
from tests.support.processes.nodes import until
from tests.support.processes.outages import BRISK, CONVERGE_S, Recovery, rig_for
from tests.support.scale import scaled

pytestmark = [pytest.mark.slow, pytest.mark.timeout(scaled(400, soak=3_600))]

LIMITS = BRISK | {"max_skew_ms": 1_000, "cleanup_grace_ms": 0, "timeout_ms": 30_000}
MEMBERS = [b"m%d" % number for number in range(scaled(REQUESTS_PER_STEP + 44, soak=10_000))]
PAIRS = [word for member in MEMBERS for word in (b"1", member)]
ADDS = {"HSET": PAIRS[::-1], "SADD": MEMBERS, "ZADD": PAIRS, "PFADD": MEMBERS, "RPUSH": MEMBERS}
REMOVALS = {"HSET": "HDEL", "SADD": "SREM", "ZADD": "ZREM"}


@pytest.mark.long
def test_deleted_expired_and_emptied_typed_keys_leave_no_record(tmp_path: Path) -> None:
    lowered = {"kvnode.core.constants.CRDT_TOMBSTONE_MS": 0}
    with rig_for(tmp_path, Recovery.ANTI_ENTROPY, lowered=lowered, limits=LIMITS) as rig:
        run = rig.db.run_commands
        for name, words in ADDS.items():
            run([(name, f"{name} deleted", *words), (name, f"{name} expired", *words)])
        run([(name, f"{name} emptied", *ADDS[name]) for name in REMOVALS])
        run([("SADD", "again", *MEMBERS), ("XADD", "stream", "*", "field", "value")])
        with rig.outage():
            for name in ADDS:
                assert run([("DEL", f"{name} deleted"), ("PEXPIRE", f"{name} expired", 200)]) == [
                    1,
                    1,
                ]
            run([(removal, f"{name} emptied", *MEMBERS) for name, removal in REMOVALS.items()])
            assert run([("DEL", "again", "stream"), ("SADD", "again", "m7", "new")]) == [2, 2]
        # Each of the three nodes keeps the header and the two members of one key.
        until(lambda: rig.total("records") == 3 * 3, within_s=CONVERGE_S, what="freeing the space")
        assert list(rig.db.keys()) == [b"again"]
        assert set(rig.db.set("again")) == {b"m7", b"new"}
        rig.db.put_if("HSET deleted", b"mine", absent=True)
        rig.check_health()
