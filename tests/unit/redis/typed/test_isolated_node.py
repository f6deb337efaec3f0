"""Commands on a replica that reaches no other node, and so may lack any member."""

from __future__ import annotations

import pytest

from tests.unit.core.builders import topology
from tests.unit.redis.builders import PATIENT, fails

pytestmark = pytest.mark.site(topology(3), **PATIENT)


@pytest.mark.parametrize(
    "command", ["LPOP k", "LREM k 0 a", "HDEL k a", "SREM k a", "SPOP k", "ZREM k a", "ZPOPMIN k"]
)
async def test_a_removal_is_refused_even_if_the_replica_has_nothing_to_remove(site, command):
    reply = await site.connect()(command)
    assert fails(reply, "NOREPLICAS"), reply
