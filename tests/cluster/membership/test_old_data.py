"""Today's version opens the stored data of every release, and refuses the nodes of old ones.

A release's own command creates and starts the cluster, and its own client writes the data, so the
configuration, keys, certificates, pid files, stores, backups and exports are those that users have.
All nodes are then killed, and today's version starts on the same directory.

CI runs the oldest release that has groups, regions and all backup formats.
`python3 dev.py released data` runs every release in tests/support/processes/releases.py.
"""

from __future__ import annotations

import json
import signal

import pytest

import kvclient
import kvnode
from kvclient import Right, testing
from kvnode.cli.cluster.local import LocalCluster
from kvnode.core.ring.assignment.components import connected
from tests.support.clients.resp import RespClient
from tests.support.processes import commands, upgrade_client
from tests.support.processes.cluster_state import owners
from tests.support.processes.nodes import PATIENT_CLIENT, free_base, until
from tests.support.processes.releases import LATEST, RELEASES, TODAY, make_files, run, unpack
from tests.support.tiers import long_except
from tests.support.workloads.unique_keys import writing_unique_keys

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

IN_CI = "0.5.0"
RENDER_CONFIG = """
import dataclasses
try:
    from kvnode.runtime.settings import config
except ImportError:  # The layout of 0.1.0.
    from kvnode.runtime import config
default = config.default_config(*map(int, sys.argv[1:]))
print(config.render(dataclasses.replace(default, partitions=16)))
"""
SETTINGS = """
[keyspace.carts]
resolve = "siblings"

[keyspace.flushed]

[keyspace.single]
n = 1
r = 1
w = 1

[limits]
settle_after_ms = 500
exchange_interval_ms = 500
exchange_grace_ms = 100
"""
REGIONS = """
[cluster]
partitions = 16

[region.eu]
replicas = 2

[region.us]
replicas = 1

[keyspace.default]
home = "us"

[keyspace.carts]
resolve = "siblings"
consistency = "local"
"""
BACKUP_FORMATS = {"0.2.0": 1, "0.3.0": 2, "0.4.0": 3}
"""The oldest backup format that holds each release's data. Since 0.9.0, backups have format 3."""
NOT_IN_BACKUPS = ("feeds",)
IN_EXPORTS = ("values", "large_values", "ttls", "collections", "counters", "touches", "typed_keys")
*TOO_OLD, _ = RELEASES
ADVICE = "to 0.9.0 first, or stop all nodes"


def releases_since(first):
    return long_except([name for name, each in RELEASES.items() if each.is_at_least(first)], IN_CI)


class Installation:
    """A local cluster that a release creates, and that today's version takes over."""

    def __init__(self, name, root):
        self.release, self.root = RELEASES[name], root
        self.old = unpack(self.release, root / "release")
        self.directory = root / "cluster"

    @property
    def local(self):
        return LocalCluster(self.directory)

    def run_old(self, *words):
        # In the repository's directory, the nodes that `up` starts would import today's code.
        return run(self.old.kvnode(*words, "--data", self.directory), cwd=self.root)

    def run_today(self, *words):
        return run(TODAY.kvnode(*words, "--data", self.directory))

    def old_client(self, *words):
        return run(self.old.client(self.local.addresses[0], *words))

    def client(self, **options):
        return kvclient.Client(self.local.addresses[0], timeout=30, **options)

    def default_config(self, count):
        return run(self.old.python(RENDER_CONFIG, count, free_base(count)))

    def create(self, config):
        (file := self.root / "config.toml").write_text(config)
        self.run_old("up", "--detach", "--config", file)
        versions = json.loads(self.old_client("describe"))["versions"]
        assert versions == dict.fromkeys(self.local.nodes, self.release.reports)

    def kill(self, *names):
        """Send SIGKILL to running nodes, which are found by the release's pid files."""
        living = self.local.living()
        for name in names:
            assert living[name].send(signal.SIGKILL)
        assert all(living[name].wait(60) for name in names)

    def start_today(self, *names):
        self.local.start(names)
        assert self.local.wait_ready(names) == {}

    def refusal(self, name, tree):
        """Start a node that must exit by itself, and return its standard error."""
        LocalCluster(self.directory, program=tree.kvnode("serve")).start([name])
        until(lambda: name not in self.local.running(), what=f"the exit of {name}")
        return self.local.nodes[name].stderr_file.read_text()

    def logs(self):
        files = sorted([*self.directory.glob("*/node.log"), *self.directory.glob("*.err")])
        return {str(file): file.read_text() for file in files}

    def assert_no_node_crashed(self):
        assert self.local.running() == (*self.local.nodes,)
        assert [file for file, text in self.logs().items() if "Traceback" in text] == []


@pytest.fixture
def site(request, tmp_path):
    """Provide an installation of the release that is the test's parameter."""
    yield (made := Installation(request.param, tmp_path))
    made.local.stop(timeout_s=0)
    for file, text in made.logs().items():
        print(f"---- {file}\n{text[-3000:]}")


def group_sizes(db):
    numbers = {member.number for member in db.topology.members}
    return sorted(map(len, connected(db.topology.walks, numbers)))


def write_and_save(site):
    """Write the kinds in the order of their releases, with a backup in each format on the way.

    Returns:
        The directory of each backup, with the kinds that it holds.
    """
    backups = {}
    for each in RELEASES.values():
        if site.release.is_at_least(each.name) and each.additions:
            site.old_client("write", *each.additions)
            if each.name in BACKUP_FORMATS or each.is_at_least("0.4.0"):
                site.run_old("backup", folder := site.root / f"backup-{each.name}")
                (snapshot,) = folder.glob("snapshots/*.json")
                oldest = {} if site.release.is_at_least("0.9.0") else BACKUP_FORMATS
                assert f'"format": {oldest.get(each.name, 3)},' in snapshot.read_text()
                backups[folder] = [kind for kind in each.kinds if kind not in NOT_IN_BACKUPS]
    return backups


def check_users(site):
    # A denied write that was also sent to a second node, which has not answered, is uncertain.
    with site.client(user="shop", password="secret", bounds=PATIENT_CLIENT) as shop:
        shop.put("cart:1", b"v")
        with pytest.raises(kvclient.PermissionDenied):
            shop.put("other", b"v")
    with site.client(user="ada", bounds=PATIENT_CLIENT) as ada:
        assert ada.get("cart:1") == b"v"
        with pytest.raises(kvclient.PermissionDenied):
            ada.put("cart:1", b"v")
    with pytest.raises(kvclient.KVError, match="authentication failed"):
        site.client(user="shop", password="wrong").close()


def check_backup(site, folder, kinds, files):
    with testing.Cluster(1, links=False, is_secured=True) as empty:
        run(TODAY.kvnode("backup", folder, "--verify"))
        commands.run(empty, "restore", folder)
        commands.run(empty, "verify", files)
        with empty.client(timeout=30) as db:
            upgrade_client.run(db, "check", kinds)
            if site.release.is_at_least("0.3.0"):
                rights = {user.name: [*user.rights] for user in db.users()}
                assert rights["shop"] == [Right("write", "default", b"cart:")]


def check_exports(site, files):
    with testing.Cluster(1, links=False, is_secured=True) as empty, empty.client(timeout=30) as db:
        commands.run(empty, "import", site.root / "some.csv")
        kept = [key.encode() for key in upgrade_client.KEYS if key not in upgrade_client.DELETED]
        assert dict(db.items()) == {key: key for key in kept}
        commands.run(empty, "import", site.root / "all.jsonl")
        upgrade_client.run(db, "check", [x for x in site.release.kinds if x in IN_EXPORTS])
        commands.run(empty, "verify", files)


@pytest.mark.parametrize("site", releases_since("0.1.0"), indirect=True)
def test_everything_that_a_release_has_stored_survives_a_kill_and_an_upgrade(site, monkeypatch):
    release, files = site.release, make_files(site.root / "files")
    has_tls_and_backups = release.is_at_least("0.2.0")

    # The first data is in table files after the restart. Later data is in the write-ahead logs.
    site.create(site.default_config(6) + SETTINGS)
    site.run_old("load", files)
    site.old_client("write", "outdated_values", "conflicts")
    if release.is_at_least("0.3.0"):
        with RespClient(site.local.addresses[0]) as redis:
            for command in ("SELECT flushed", "SET before v", "FLUSHDB", "SET after v"):
                assert redis(*command.split()) == b"OK"
    site.run_old("down")
    if has_tls_and_backups:
        site.run_old("certs")
        site.run_old("certs", "--user", "ada")
        monkeypatch.setenv("KVNODE_CERTS", str(site.directory / "certs"))
    site.run_old("up", "--detach")
    if has_tls_and_backups:
        site.old_client("write", "users")
    backups = write_and_save(site)
    if has_tls_and_backups:
        site.run_old("export", "--out", site.root / "all.jsonl")
        # A table cannot hold the large values, so it gets only the keys with this prefix.
        site.run_old("export", "k", "--out", site.root / "some.csv")

    *others, absent = site.local.nodes
    site.kill(absent)
    site.old_client("write", "hints")
    before = json.loads(site.old_client("describe"))
    site.kill(*others)

    # The nodes remember the absent node as one of the release, which must hold up nothing.
    site.start_today(*others)
    with site.client() as db:
        assert upgrade_client.describe(db) == before | {
            "versions": dict.fromkeys(others, kvnode.__version__)
        }
        assert group_sizes(db) == ([3, 3] if release.is_at_least("0.5.0") else [6])
        hinted = [
            [key for key in keys if owners(db, key.encode(), "single")[0] == absent]
            for keys in upgrade_client.ALL_HINTED
        ]
        assert all(hinted)
        assert sum(before["hints"].values()) >= sum(map(len, hinted))
        upgrade_client.run(db, "check", release.kinds)

        site.start_today(absent)
        db.wait_converged(timeout=120)
        ledgers = [each for kept in db.hints().values() for each in kept]
        assert sum(each.delivered for each in ledgers) >= sum(before["hints"].values())
        assert not any(each.pending for each in ledgers)
        upgrade_client.run(db, "check", [*release.kinds, "hints", "conflicts"])
        site.run_today("verify", files)
        if release.is_at_least("0.3.0"):
            assert dict(db.keyspace("flushed").items()) == {b"after": b"v"}
        if has_tls_and_backups:
            check_users(site)

        site.run_today("regroup", "--yes")
        until(lambda: db.transfers().is_over and group_sizes(db) == [3, 3], what="regrouping")
        upgrade_client.run(db, "check", [*release.kinds, "hints"])

        every_kind = [kind for each in RELEASES.values() for kind in each.additions]
        upgrade_client.run(db, "write", [x for x in every_kind if x not in release.kinds])
        upgrade_client.run(db, "change", every_kind)
    site.assert_no_node_crashed()
    site.local.stop()

    for folder, kinds in backups.items():
        check_backup(site, folder, [*kinds, "conflicts"], files)
    if has_tls_and_backups:
        check_exports(site, files)


@pytest.mark.long
@pytest.mark.parametrize("site", releases_since("0.4.0"), indirect=True)
def test_the_regions_of_a_release_survive_a_kill_and_an_upgrade(site):
    base, regions = free_base(3), {"n1": "eu", "n2": "eu", "n3": "us"}
    nodes = (
        f'[[node]]\nid = "{name}"\naddress = "127.0.0.1:{port}"\nregion = "{region}"\n'
        for port, (name, region) in enumerate(regions.items(), base)
    )
    site.create(REGIONS + "".join(nodes))
    kinds = ("values", "siblings", "counters", "keyspaces", "conditionals")
    site.old_client("write", *kinds)
    site.kill(*regions)

    site.start_today(*regions)
    with site.client(region="us") as db:
        db.wait_converged(timeout=120)
        assert {member.id: member.region for member in db.topology.members} == regions
        assert db.topology.keyspaces["default"].home == "us"
        assert db.topology.keyspaces["carts"].consistency == "local"
        upgrade_client.run(db, "check", kinds)
        upgrade_client.run(db, "change", kinds)
    site.assert_no_node_crashed()


@pytest.mark.long
@pytest.mark.parametrize("site", TOO_OLD, indirect=True)
def test_a_new_node_among_old_ones_exits_with_advice_and_keeps_its_data(site):
    site.create(site.default_config(3) + SETTINGS)
    site.old_client("write", "values", "outdated_values")
    site.run_old("wait-converged")
    site.local.stop(["n3"])

    assert ADVICE in site.refusal("n3", TODAY)
    site.old_client("write", "siblings")
    assert site.local.running() == ("n1", "n2")

    # The operator goes back to the old release, and then takes the next step for this node.
    following = LATEST if site.release.is_at_least("0.8.0") else RELEASES["0.8.0"]
    for tree in (site.old, unpack(following, site.root / "following")):
        site.local.stop(["n3"])
        local = LocalCluster(site.directory, program=tree.kvnode("serve"))
        local.start(["n3"])
        assert local.wait_ready(["n3"]) == {}
        site.run_old("wait-converged")
    run(tree.client(site.local.addresses[0], "check", "outdated_values"))  # n3 alone has some.
    site.kill("n2")  # Every quorum now includes n3.
    run(tree.client(site.local.addresses[0], "check", "values", "siblings"))


@pytest.mark.long
@pytest.mark.parametrize("site", TOO_OLD, indirect=True)
def test_an_old_node_among_new_ones_is_turned_away_while_they_serve(site):
    site.create(site.default_config(3) + SETTINGS)
    site.old_client("write", "values")
    site.run_old("down")
    site.start_today("n1", "n2")

    with site.client() as db, writing_unique_keys(db):
        assert ADVICE in site.refusal("n3", site.old)
        upgrade_client.run(db, "check", ["values"])
        upgrade_client.run(db, "write", ["conditionals", "typed_keys"])
        site.start_today("n3")
    site.kill("n2")
    with site.client() as db:
        upgrade_client.run(db, "check", ["values", "conditionals", "typed_keys"])
