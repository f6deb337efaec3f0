"""The checks on the two final reads of each key in a healed cluster."""

from __future__ import annotations

from typing import Any, cast

import pytest

from kvnode.core.keys import encode_key
from kvnode.core.messages import Instant
from tests.sim.client import Client
from tests.sim.cluster import Cluster
from tests.sim.healing import read_in_full
from tests.sim.history import FAILED, OK, Read
from tests.sim.story import Broken

NAME = encode_key("default", b"k")


class FakeReader:
    """A fake client that always returns the same read result."""

    def __init__(
        self, value: bytes | None, *, outcome: str = OK, repaired: tuple[int, ...] = ()
    ) -> None:
        self.read = Read(NAME, 0, outcome, value, repaired=repaired)

    def get(self, key: bytes, **how: Any) -> Read:
        """Read a key."""
        return self.read


@pytest.mark.parametrize(
    ("first", "second", "name"),
    [
        (FakeReader(b"a"), FakeReader(b"b"), "7-full-reads-agree"),
        (FakeReader(b"a"), FakeReader(None, outcome=FAILED), "8-healed-serves"),
        (FakeReader(b"a"), FakeReader(b"a", repaired=(2,)), "8-no-repairs-left"),
    ],
)
def test_final_reads_that_differ_fail_or_repair_are_a_violation(
    first: FakeReader, second: FakeReader, name: str, seed: int
) -> None:
    readers = cast("list[Client]", [first, second])

    with pytest.raises(Broken) as found:
        read_in_full(Cluster(seed), readers, "default", b"k")

    assert found.value.invariant == name
    assert "story of b'k'" in str(found.value)


def test_a_value_may_expire_between_two_full_reads(seed: int) -> None:
    cluster = Cluster(seed)
    assert Client(cluster, 0).put(b"k", b"v", ttl_ms=500).outcome == OK

    class Later(FakeReader):
        def get(self, key: bytes, **how: Any) -> Read:
            cluster.run(1_000_000)
            return self.read

    read_in_full(cluster, cast("list[Client]", [FakeReader(b"v"), Later(None)]), "default", b"k")


def test_final_read_that_discovers_damage_is_retried_after_the_repair(seed: int) -> None:
    cluster, outcomes = Cluster(seed), [OK, FAILED]
    incarnation = cluster.hosts[1].incarnation
    assert incarnation is not None

    class Finding(FakeReader):
        def get(self, key: bytes, **how: Any) -> Read:
            incarnation.integrity.recovery.recovered += outcomes[-1] == FAILED
            return Read(NAME, 0, outcomes.pop(), b"a")

    read_in_full(cluster, cast("list[Client]", [Finding(b"a"), FakeReader(b"a")]), "default", b"k")
    assert not outcomes


def test_final_read_is_retried_while_earlier_damage_is_being_repaired(seed: int) -> None:
    cluster, outcomes = Cluster(seed), [OK, FAILED]
    host = cluster.hosts[cluster.owners(NAME)[0]]
    assert host.incarnation is not None
    host.incarnation.integrity.recovery.on_damage(NAME, Instant(0))
    host.wake()

    class Waiting(FakeReader):
        def get(self, key: bytes, **how: Any) -> Read:
            return Read(NAME, 0, outcomes.pop(), b"a")

    read_in_full(cluster, cast("list[Client]", [Waiting(b"a"), FakeReader(b"a")]), "default", b"k")
    assert not outcomes
    assert host.incarnation.integrity.recovery.recovered == 1


def test_first_of_the_two_final_reads_may_repair(seed: int) -> None:
    readers = cast("list[Client]", [FakeReader(b"a", repaired=(2,)), FakeReader(b"a")])
    read_in_full(Cluster(seed), readers, "default", b"k")
