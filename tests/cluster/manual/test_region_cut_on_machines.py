"""The procedures for a region that is away, on separate machines whose links pass a relay.

Users and keyspaces change during the cut, and no command claims more than has happened.
"""

from __future__ import annotations

import re
from contextlib import ExitStack, closing

import pytest

import kvclient
from kvclient.testing.links import Links
from tests.support.examples import blocks
from tests.support.processes.nodes import until, wait_for_topology
from tests.support.processes.operator import REMOTE, Operator

pytestmark = pytest.mark.slow

CONFIG = """
node = [
  { id = "n1", address = "10.0.0.1:7001", region = "eu" },
  { id = "n2", address = "10.0.0.2:7001", region = "eu" },
  { id = "n3", address = "10.0.0.3:7001", region = "us" },
]
[cluster]
partitions = 8
[region.eu]
[region.us]
[keyspace.default]
consistency = "local"
resolve = "newest"
[keyspace.old]
"""
ACROSS = [("n1", "n3"), ("n2", "n3"), ("n3", "n1"), ("n3", "n2")]


@pytest.fixture
def operator(tmp_path):
    with closing(Links()) as links, ExitStack() as stack:
        made = Operator(tmp_path, stack, links=links)
        made.deploy(CONFIG)
        yield made


def follow(operator, heading):
    """Run a section's commands, except those of a rehearsal, and check what its comments say."""
    for line in blocks("operate/regions.md")[heading].splitlines():
        command, _, comment = line.partition("# ")
        if not command.startswith("kvnode region"):
            printed = operator.run(command, flags=REMOTE, status=int(comment == "fails"))
            if comment.startswith("prints "):
                assert printed.strip() == comment.removeprefix("prints "), line


def can_read(operator, user, region):
    seed, certs = operator.address(3 if region == "us" else 1), str(operator.home / "certs")
    try:
        with kvclient.Client(seed, tls=certs, user=user, region=region, timeout=60) as db:
            return db.get("user:1") is not None
    except (kvclient.Unauthenticated, kvclient.PermissionDenied):
        return False


def is_cut(db):
    statuses = db.status()
    return all(statuses[one] and statuses[one].peers[other] == "down" for one, other in ACROSS)


@pytest.mark.long
def test_a_region_is_cut_off_misses_changes_and_returns(operator):
    operator.run("kvnode put cart:1 book --consistency each", flags=REMOTE)
    operator.run("kvnode certs --user ada\nkvnode certs --user bob")
    with operator.client(region="eu") as db:
        for user in ("ada", "bob"):
            db.create_user(user, rights=["read"])
        wait_for_topology(db)
        operator.links.cut(ACROSS)
        until(lambda: is_cut(db), what="noticing the cut")
        follow(operator, "While a region is away")
        operator.run("kvnode backup away --consistency global", flags=REMOTE)

        for words, status in (
            ("user remove ada", 4),
            ("user alter bob --no-rights", 4),
            ("keyspace drop old", 4),
            ("user add eve --read", 0),
            ("keyspace create new", 0),
            ("keyspace alter new --ttl 60", 0),
        ):
            command = operator.start(f"kvnode {words}", flags=f"{REMOTE} --timeout 60")
            printed, warning = command.communicate(timeout=120)
            assert command.returncode == status, (words, warning)
            assert re.search(r"n3 ha(s|ve) not confirmed the change", warning), words
            assert ("but possibly not yet on" in printed) is bool(status), words
        for user in ("ada", "bob"):
            assert not can_read(operator, user, "eu")
            assert can_read(operator, user, "us")

        operator.links.cut([])
        wait_for_topology(db)
        follow(operator, "When the region returns")
        assert not can_read(operator, "ada", "us")
        assert not can_read(operator, "bob", "us")

    operator.kill("n3")  # A stopped node serves nobody, so it does not hold up a revocation.
    assert operator.run("kvnode user remove bob", flags=REMOTE) == "removed user bob\n"
