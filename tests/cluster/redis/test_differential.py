"""Random Redis commands get the same replies from three nodes and from a real Redis server.

tests/differential has the generator, and the documented differences that are tolerated.
"""

from __future__ import annotations

import shutil
from contextlib import ExitStack

import pytest

from tests.differential.comparison import Comparison
from tests.differential.generator import data_commands
from tests.differential.wire import redis_server
from tests.support.measurements import report_measurements
from tests.support.scale import scaled

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3_600)]

BATCHES_PER_SEQUENCE = 150
EXTRA_SEQUENCES = 20
"""The test goes on until every data command has succeeded once, for up to this many sequences."""


def test_random_commands_get_the_replies_that_redis_gives(trio, tmp_path, rng):
    if shutil.which("redis-server") is None:
        pytest.skip("needs redis-server: apt-get install redis-server")
    with ExitStack() as stack:
        redis = stack.enter_context(redis_server(tmp_path))
        comparison = Comparison(stack, trio.local.addresses, redis)
        least, untested = scaled(1, soak=200), []
        for done in range(1, least + EXTRA_SEQUENCES):
            comparison.run(rng, BATCHES_PER_SEQUENCE, favored=untested)
            untested = [name for name in data_commands() if not comparison.compared[name, False]]
            if done >= least and not untested:
                break
    report_measurements(
        "differential test",
        equal_replies=comparison.compared.total(),
        documented_differences=comparison.tolerated.total(),
    )
    assert untested == []
