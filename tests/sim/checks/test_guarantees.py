"""docs/guarantees.md agrees with the checker's excuses and with what a simulated cluster does."""

from __future__ import annotations

import re
from itertools import count, product
from pathlib import Path

import pytest

from kvnode.core.membership.paxos.proposal import ProposalResult
from kvnode.core.ring.changes import CreateKeyspace
from kvnode.core.ring.topology import Keyspace
from kvproto import kv_pb2
from tests.sim.checks.counters import Counters
from tests.sim.checks.excuses import WITH_ONE_FAULT, Excuse
from tests.sim.checks.history import OK
from tests.sim.workloads.listing import Listing
from tests.sim.world.client import Client
from tests.sim.world.cluster import PARTITIONS, Cluster
from tests.sim.world.keys import storage_key
from tests.sim.world.touching import touch

pytestmark = pytest.mark.slow

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "guarantees.md").read_text()
PROMISES, EXCEPTIONS = PAGE.split("\n## Exceptions\n")
AVAILABILITY = sorted(
    list(case)
    for line in PAGE.splitlines()
    if re.match(r"\| \d", line)
    for case in product(*(cell.strip().split(" or ") for cell in line.strip("|").split("|")))
)
"""The cases of the availability table. A cell such as "3 or 5" stands for two cases."""
SECOND_US = 1_000_000


def test_the_page_lists_exactly_the_excuses_of_the_checker_each_with_symptom_and_remedy():
    rows = [line for line in EXCEPTIONS.splitlines() if line.startswith("| ")]
    row = re.compile(r'\| <a id="(.+)"></a>\1 \| [^|]+ \| [^|]+ \|')
    found = [row.fullmatch(line) for line in rows if not line.startswith("| exception |")]
    assert all(found)
    assert sorted(match[1] for match in found) == sorted(Excuse)


def test_the_internals_have_the_exact_conditions_of_each_exception_in_the_same_order():
    conditions = (DOCS / "internals/exceptions.md").read_text()
    explained = re.findall(r"^\| \[(.+?)\]\(../guarantees.md#\1\) \| \S", conditions, re.MULTILINE)
    assert explained == re.findall(r'<a id="(.+?)">', EXCEPTIONS)


def test_the_page_counts_its_exceptions_and_single_faults_get_none_that_needs_several():
    groups = [re.findall(r'<a id="(.+?)">', each) for each in EXCEPTIONS.split("\n### ")[1:]]
    assert re.findall(r"(\d+) that ", PAGE.split("\n## ")[0]) == [str(len(x)) for x in groups]
    one, several, _ = groups
    assert WITH_ONE_FAULT.issuperset(one)
    assert WITH_ONE_FAULT.isdisjoint(several)


@pytest.mark.parametrize("excuse", Excuse)
def test_each_exception_is_linked_from_a_guarantee(excuse):
    features = "".join(
        (DOCS / page).read_text() for page in re.findall(r"\]\((\S+\.md)#guarantees\)", PROMISES)
    )
    assert (
        f"[{excuse}](#{excuse})" in PROMISES or f"[{excuse}](../guarantees.md#{excuse})" in features
    )


def test_the_availability_table_has_a_row_for_each_case():
    assert [row[:3] for row in AVAILABILITY] == [
        [nodes, down, quorum] for nodes in "35" for down in "123" for quorum in ("sloppy", "strict")
    ]


def key_in_each_partition(cluster, prefix):
    found = {}
    for number in count():
        key = b"%b%d" % (prefix, number)
        found.setdefault(cluster.partition_of(storage_key("default", key)), key)
        if len(found) == PARTITIONS:
            return [found[partition] for partition in range(PARTITIONS)]
    raise AssertionError


def succeeded(cluster, calls):
    """Wait for the calls to end, and return which of them succeeded."""
    assert cluster.run(10 * SECOND_US, until=lambda: all(call.outcome for call in calls))
    return [call.outcome == OK for call in calls]


def share(results):
    return "all" if all(results) else "some" if any(results) else "none"


@pytest.mark.parametrize("row", AVAILABILITY, ids=lambda row: "-".join(row[:3]))
def test_the_availability_table_matches_a_simulated_cluster(row):
    nodes, down, is_sloppy = int(row[0]), int(row[1]), row[2] == "sloppy"
    cluster = Cluster(1, nodes=nodes, keyspace=Keyspace(name="default", sloppy=is_sloppy))
    cluster.run(SECOND_US)
    old, new, deleted, counted = (
        key_in_each_partition(cluster, prefix) for prefix in (b"old", b"new", b"gone", b"#")
    )
    writer, reader = Client(cluster, 1), Client(cluster, 2)
    assert all(succeeded(cluster, [writer.put(key, key, w=3, wait=False) for key in old]))
    replicas = [cluster.owners(storage_key("default", key)) for key in old]
    for node in replicas[0][:down]:
        cluster.hosts[node].kill()
    cluster.run(SECOND_US)
    running = [
        sum(cluster.hosts[node].incarnation is not None for node in each) for each in replicas
    ]
    quickly = {"timeout_us": SECOND_US // 2, "wait": False}

    gets = succeeded(cluster, [reader.get(key, **quickly) for key in old])
    absent = succeeded(cluster, [reader.get(key, **quickly) for key in new])
    touches = succeeded(cluster, [touch(reader, key, 60_000, **quickly) for key in old])
    puts = succeeded(cluster, [writer.put(key, key, **quickly) for key in new])
    deletes = succeeded(cluster, [writer.put(key, None, **quickly) for key in deleted])
    counters = Counters(cluster)
    added = [counters.add(writer, "default", k.decode(), timeout_us=SECOND_US) for k in counted]
    increments = succeeded(cluster, added)
    reads = [reader.get(key, **quickly) for key in new]
    fresh = succeeded(cluster, reads)
    listing = Listing(cluster, "all", kv_pb2.ListRequest(), for_us=3 * SECOND_US)
    (is_listed,) = succeeded(cluster, [listing])
    alive = next((node for node, host in cluster.hosts.items() if host.incarnation is not None), 1)
    outcomes = cluster.change(alive, b"change", CreateKeyspace("other", {}))
    cluster.run(SECOND_US, until=lambda: bool(outcomes))
    is_changed = bool(outcomes) and outcomes[0].result is ProposalResult.MADE

    answers = {True: "yes", False: "no"}
    found = [share(puts), share(gets), share(fresh), answers[is_listed], answers[is_changed]]
    assert found == row[3:]
    assert gets == absent == touches == [each >= 2 for each in running]
    assert puts == deletes == increments == fresh
    assert puts == ([nodes - down >= 2] * PARTITIONS if is_sloppy else gets)
    assert all(
        read.value == key for read, key in zip(reads, new, strict=True) if read.outcome == OK
    )
