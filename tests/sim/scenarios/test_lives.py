"""A key that is written by more actors (node incarnations) than a context can hold.

See docs/decisions/0005-version-vector-plus-dots.md.
"""

from __future__ import annotations

import pytest

from kvnode.core.constants import CONTEXT_ENTRIES_MAX
from kvnode.core.messages.events import Instant, NodeNumber, ReplicaWrite, WriteKind
from kvnode.core.versions.dvvset import Context, Dot, Record
from kvnode.core.versions.hlc import Timestamp
from kvnode.core.versions.record import encode, make_version
from tests.sim.checks import steps
from tests.sim.checks.checker import OK, cores
from tests.sim.scenarios.clusters import KEY, NAME, cluster_of, relink
from tests.sim.world.client import Client
from tests.sim.world.cluster import Cluster

pytestmark = pytest.mark.slow


def written_in(
    cluster: Cluster, incarnation: int, *, but: NodeNumber = 0, is_delete: bool = False
) -> None:
    """Write the key as the actor `incarnation` to all its replicas except `but`."""
    version = make_version(
        NAME,
        dot=Dot(incarnation, 1),
        timestamp=Timestamp((cluster.wall_ms << 16) + incarnation),
        write_id=b"%08d%08d" % (incarnation, incarnation),
        value=b"" if is_delete else b"v%d" % incarnation,
        is_tombstone=is_delete,
    )
    data = encode(NAME, Record(Context({incarnation: 1}), (version,), ()))
    owners = cluster.owners(NAME)
    elsewhere = next(node for node in cluster.hosts if node not in owners)
    until = Instant(cluster.now_us + 10_000_000)
    write = ReplicaWrite(0, NAME, data, until, WriteKind.WRITE, 0)
    for owner in owners:
        if owner != but:
            cluster.inject(elsewhere, owner, write)
    cluster.run(20_000)


@pytest.fixture
def cluster(seed: int, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Return a cluster without the checks that assume that all writes come from clients."""
    monkeypatch.setattr(steps, "covers_all", lambda *_: True)  # contexts may shrink here
    made = cluster_of(seed)
    made.incarnations = 2 * CONTEXT_ENTRIES_MAX  # enough for all the actors that will write
    made.watch.answers.on_get_result = lambda *_: None  # type: ignore[method-assign]
    made.watch.answers.on_read = lambda *_: None  # type: ignore[method-assign]
    made.watch.check_read = lambda *_: None  # type: ignore[method-assign]
    return made


def test_session_keeps_reading_while_the_oldest_actors_are_pruned_from_the_context(
    cluster: Cluster,
) -> None:
    for incarnation in range(1, CONTEXT_ENTRIES_MAX + 1):
        written_in(cluster, incarnation)
    reader = Client(cluster, 1)
    for incarnation in range(CONTEXT_ENTRIES_MAX + 1, CONTEXT_ENTRIES_MAX + 4):
        assert reader.get(KEY).outcome == OK
        written_in(cluster, incarnation)
    last = reader.get(KEY)
    assert (last.outcome, last.value) == (OK, b"v%d" % incarnation)


@pytest.mark.long
def test_replica_that_missed_more_actors_than_a_context_holds_converges(cluster: Cluster) -> None:
    away = cluster.owners(NAME)[2]
    written_in(cluster, 1)
    cluster.isolate(away)
    last = CONTEXT_ENTRIES_MAX + 5
    for incarnation in range(2, last + 1):
        written_in(cluster, incarnation, but=away, is_delete=incarnation == last)
    relink(cluster)
    cluster.run(60_000_000)
    assert len(set(cores(cluster, NAME).values())) == 1
    assert Client(cluster, 1).get(KEY, r=1, at=away).value is None
