"""A touch that later writes keep overtaking is repeated, up to a limit."""

import pytest

from tests.support.fakes.cluster import Newer


@pytest.mark.parametrize(("overtaken", "sent"), [(4, 5), (100, 12)])
def test_a_touch_is_repeated_while_later_writes_overtake_it(cluster, db, overtaken, sent):
    stamps = []

    def script(row):
        stamps.append(row.timestamp)
        return Newer(row.timestamp + 1) if len(stamps) <= overtaken else None

    for node in cluster.nodes:
        node.script = script
    assert db.touch("k", ttl=60)
    assert len({*stamps}) == sent
