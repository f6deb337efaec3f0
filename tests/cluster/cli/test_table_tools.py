"""Every command that writes records maintains the indexes, and operators can work on tables."""

from __future__ import annotations

import json
import math
import os
import random
import signal
import time
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest
from pydantic import BaseModel, field_validator

import kvclient
from kvclient import Index, Right
from kvclient.testing import Cluster
from kvnode.cli.tables.finder import FEW_NAMES
from tests.support.processes import releases
from tests.support.processes.commands import run, start, suspended
from tests.support.processes.nodes import finished, until, wait_for_topology
from tests.support.processes.table_checks import (
    INDEXES,
    assert_exact,
    entries,
    found,
    job,
    jobs,
    json_lines,
    writers,
)

pytestmark = pytest.mark.slow


@dataclass
class Post:
    author: str
    votes: int
    at: datetime


class User(BaseModel):
    name: str

    @field_validator("name")
    @classmethod
    def lower(cls, name):
        return name.lower()


POST_INDEXES = {"author": Index("author", order="at"), "votes": Index("votes")}


@pytest.fixture(scope="module")
def nodes():
    with Cluster(3, links=False) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(nodes):
    with nodes.client(timeout=30) as db:
        yield db


def new_keyspace(client, **settings):
    name = f"k{uuid.uuid4().hex[:8]}"
    client.create_keyspace(name, **settings)
    wait_for_topology(client)
    return client.keyspace(name)


@pytest.fixture
def db(client):
    return new_keyspace(client)


@pytest.fixture
def table(db):
    table = db.table("jobs", indexes=INDEXES)
    table.put("j0", job(0))
    return table


@pytest.fixture
def cli(nodes, db):
    return lambda *words, **options: run(nodes, *words, "--keyspace", db.name, **options)


def written(tmp_path, text):
    (tmp_path / "rows.jsonl").write_text(text)
    return tmp_path / "rows.jsonl"


def states(nodes, db, name):
    listed = json.loads(run(nodes, "table", "list", name, "--json", "--keyspace", db.name))
    return {each["index"]: each["complete"] for each in listed["tables"][0]["indexes"]}


# ---- import and load ----


def test_an_import_indexes_its_records_concurrently_with_writers(cli, db, table, tmp_path):
    exact = '{ "state":"new",\n"rank": 1.10, "mail": "\\u00e9" }'
    rows = json_lines("jobs", jobs(range(300), "done")) + json_lines("jobs", jobs(range(300)))
    rows += json_lines("jobs", jobs([300]), ttl=1_000)
    rows += json_lines("jobs", jobs([301]), expires="2099-01-01T00:00:00Z")
    rows += json_lines("jobs", {"large": job(302) | {"text": "x" * 700_000}})
    rows += json.dumps({"key": "jobs:exact", "value": exact}) + "\n"
    rows += json_lines("other", jobs([1]))

    with writers(db, "jobs", range(20)):
        assert "imported 305 keys" in cli(
            "import", written(tmp_path, rows), "--last-wins", "--use-expiry"
        )

    records = found(table)
    assert records == dict(table.items())
    assert len(records) == 304
    assert jobs(range(20, 302)).items() <= records.items()
    assert db.get("jobs:exact") == exact.encode()
    assert 900 < table.ttl("j300") <= 1_000
    assert db.get_latest("jobs:j301").expires_ms // 60_000 == 4_070_908_800 // 60
    assert not [*db.collections("other:")]


def test_a_csv_file_with_empty_cells_and_database_times_fits_a_model(cli, db):
    @dataclass
    class Account:
        votes: int = 7
        seen: datetime | None = None
        zip: str | None = None

    indexes = {"votes": Index("votes", order="seen"), "zip": Index("zip")}
    accounts = db.table("accounts", Account, indexes=indexes)
    assert [*accounts.find(votes=7)] == []
    rows = "id,votes,seen,Zip\na,7,2020-01-02 10:00:00+00,1\nb,,,2\n"
    flags = "--key id --prefix accounts: --number votes --optional votes --time seen"

    assert "'zip'" in cli("import", "-", *flags.split(), typed=rows)

    seen = datetime(2020, 1, 2, 10, tzinfo=UTC)
    assert [*accounts.find(votes=7)] == [("b", Account()), ("a", Account(seen=seen))]


def test_an_import_names_the_rows_that_a_table_refuses(cli, db, tmp_path):
    posts = db.table("posts", Post, indexes=POST_INDEXES)
    posts.put("old", Post("bob", 1, datetime.now(UTC)))
    db.incr("posts:count")
    good = {"author": "ada", "votes": 3, "at": "2026-01-01T00:00:00Z"}
    rows = {"good": good, "typed": good | {"votes": "many"}, "count": 7, "old": "no record"}
    rows |= {"orders": good | {"at": [good["at"], "2027-01-01T00:00:00Z"]}}
    rows |= {"huge": good | {"text": "x" * 2_000_000}, "1:image": "x" * 2_000_000}

    output = cli("import", written(tmp_path, json_lines("posts", rows)), status=1)

    failed = {line.split()[1] for line in output.splitlines() if line.startswith("failed:")}
    assert failed == {"posts:typed:", "posts:orders:", "posts:huge:"}
    assert "votes" in output
    assert len(entries(db, "posts")) == 2
    assert [x for x, _ in posts.find(votes=3)] == ["good"]
    assert (db.get("posts:count"), len(db.get("posts:1:image"))) == (b"7", 2_000_002)


def test_an_export_of_a_table_brings_its_indexes_but_no_stale_entry(
    nodes, client, cli, db, table, tmp_path
):
    table.put_many(jobs(range(30)))
    db.delete("jobs:j7")
    db.collection("jobs:_entries:01").put("no list", b"kept")
    cli("export", "--out", tmp_path / "all.jsonl")
    copy = new_keyspace(client)

    output = run(nodes, "import", tmp_path / "all.jsonl", "--keyspace", copy.name)

    assert "imported 30 keys" in output
    assert "checking" not in output
    assert_exact(copy, "jobs", 29)
    assert copy.collection("jobs:_entries:01").get("no list") == b"kept"


@pytest.mark.long
@pytest.mark.parametrize("source", ["file", "pipe"])
def test_an_import_adds_and_builds_the_indexes_that_a_table_lacks(
    nodes, client, cli, table, tmp_path, source
):
    table.put_many(jobs(range(30)))
    cli("export", "--out", file := tmp_path / "all.jsonl")
    other = new_keyspace(client)
    ranked = other.table("jobs", indexes={"rank": Index("rank")})
    ranked.put_many(jobs(range(25, 40), "done"))

    words = ("import", file if source == "file" else "-", "--keyspace", other.name)
    run(nodes, *words, typed=file.read_text())

    assert states(nodes, other, "jobs") == {"rank": True, "state": True, "mail": True}
    assert found(other.table("jobs", indexes=INDEXES)) == jobs(range(40), "done") | jobs(range(30))
    assert [x for x, _ in ranked.find(rank=3)] == ["j3"]


@pytest.mark.long
@pytest.mark.parametrize("names", [1, 3 * FEW_NAMES])
def test_a_name_that_becomes_a_table_during_an_import_is_repaired(nodes, db, names):
    before = "".join(json_lines(f"p{n}", {"a": 1}) for n in range(names))
    before += json_lines("jobs", {f"n{n}": n for n in range(5_000)})
    with finished(start(nodes, "import", "-", "--keyspace", db.name)) as process:
        process.stdin.write(before)
        process.stdin.flush()
        until(lambda: db.get("jobs:n0"), what="the first rows")
        declarations = db.table("model", indexes=INDEXES)
        declarations.put("j0", job(0))
        db.collection("jobs:_table").put("indexes", db.collection("model:_table").get("indexes"))
        output, _ = process.communicate(json_lines("jobs", jobs(range(50))), timeout=60)

    assert process.returncode == 0, output
    assert found(db.table("jobs", indexes=INDEXES)) == jobs(range(50))


@pytest.mark.long
def test_a_table_is_found_among_many_prefixes(cli, db, table, tmp_path):
    rows = "".join(json_lines(f"p{n}", {"a": {}}) for n in range(10 * FEW_NAMES))
    cli("import", written(tmp_path, rows + json_lines("jobs", jobs(range(50)))))
    assert_exact(db, "jobs", 50)


@pytest.mark.long
def test_an_import_outlasts_the_death_of_a_node(tmp_path):
    file = written(tmp_path, json_lines("jobs", jobs(range(3_000))))
    with Cluster(3, links=False) as cluster, cluster.client(timeout=30) as db:
        db.table("jobs", indexes=INDEXES).put("j0", job(0))
        with finished(start(cluster, "import", file)) as process:
            until(lambda: db.get("jobs:j1"), what="the first records")
            cluster.kill("n2")
            output, _ = process.communicate(timeout=200)
        assert process.returncode == 0, output
        assert found(db.table("jobs", indexes=INDEXES)) == jobs(range(3_000))


@pytest.mark.long
def test_load_indexes_the_files_that_are_records(cli, db, table, tmp_path):
    (tmp_path / "j1").write_text(json.dumps(job(1)))
    (tmp_path / "j2").write_text(json.dumps(job(2) | {"text": "x" * 700_000}))
    (tmp_path / "j0").write_bytes(image := os.urandom(1_500_000))

    cli("load", tmp_path, "--prefix", "jobs:")

    assert len(entries(db, "jobs")) == 4
    assert found(table).keys() == {"j1", "j2"}
    assert db.get("jobs:j0") == image
    cli("verify", tmp_path, "--prefix", "jobs:")


@pytest.mark.long
def test_rights_beyond_writing_are_needed_only_for_tables(tmp_path, monkeypatch):
    rights = {
        "writer": [Right("write", "default")],
        "narrow": [Right("write", "default", "plain:j")],
        "owner": [Right(role, "default", "jobs:") for role in ("read", "write")],
    }
    with Cluster(3, links=False, is_secured=True) as cluster, cluster.client(timeout=30) as db:
        for name, own in rights.items():
            db.create_user(name, password="p", rights=own)
        wait_for_topology(db)
        db.table("jobs", indexes=INDEXES).put("j0", job(0))
        monkeypatch.setenv("KVNODE_PASSWORD", "p")
        plain, records = json_lines("plain", jobs(range(9))), json_lines("jobs", jobs(range(9)))
        many = "".join(json_lines(f"p{n}", {"a": {}}) for n in range(2 * FEW_NAMES))

        run(cluster, "import", "-", "--user", "writer", typed=plain + many)
        run(cluster, "import", "-", "--user", "narrow", typed=plain)
        for user in ("writer", "narrow"):
            run(cluster, "put", "plain:j1", "{}", "--user", user)
            run(cluster, "delete", "plain:j1", "--user", user)
        assert "'jobs:'" in run(cluster, "import", "-", "--user", "writer", typed=records, status=1)
        assert "'jobs:'" in run(cluster, "put", "jobs:j1", "{}", "--user", "writer", status=1)
        assert_exact(db, "jobs", 1)
        run(cluster, "import", "-", "--user", "owner", typed=records)
        assert_exact(db, "jobs", 9)
        assert "j3" in run(cluster, "table", "find", "jobs", "state", "new", "--user", "owner")
        run(cluster, "table", "build", "jobs", "--user", "owner")
        assert [*db.collections("plain:")] == []


# ---- single keys ----


def test_put_touch_and_delete_maintain_the_entries(cli, db, table):
    cli("put", "jobs:j1", json.dumps(job(1)), "--ttl", 500)
    assert_exact(db, "jobs", 2)

    cli("touch", "jobs:j1", "--ttl", "never")
    assert table.ttl("j1") == math.inf
    assert not any(row.expires_ms for _, row in db.collection_rows("jobs:_index:"))

    cli("delete", "jobs:j1")
    assert_exact(db, "jobs", 1)


@pytest.mark.long
def test_conditions_apply_to_records(cli, db, table):
    new, done = json.dumps(job(1, "new")), json.dumps(job(1, "done"))
    cli("put", "jobs:j1", new, "--if-present", status=3)
    version = int(cli("put", "jobs:j1", new, "--if-absent"))
    assert version == db.get_latest("jobs:j1").version
    cli("put", "jobs:j1", done, "--if-absent", status=3)
    cli("put", "jobs:j1", done, "--if-version", version + 1, status=3)
    cli("put", "jobs:j1", done, "--if-version", version)
    cli("put", "jobs:j1", new, "--w", 1, status=2)
    cli("touch", "jobs:j1", status=2)
    cli("delete", "jobs:j1", "--if-value", new, status=3)
    assert_exact(db, "jobs", 2)
    cli("delete", "jobs:j1", "--if-value", done)
    cli("delete", "jobs:j1", "--if-present", status=3)
    cli("touch", "jobs:j1", "--ttl", 5, status=1)
    assert_exact(db, "jobs", 1)


@pytest.mark.long
def test_other_keys_under_the_prefix_of_a_table_are_written_as_ever(cli, db, table):
    db.incr("jobs:count")
    db.run_commands([("HSET", "jobs:hash", "a", "b")])
    cli("touch", "jobs:hash", "--ttl", 500)
    cli("put", "jobs:count", "5", "--w", 3)
    assert db.incr("jobs:count") == 6
    cli("delete", "jobs:count")
    cli("delete", "jobs:hash")
    cli("put", "jobs:j0", "no record")
    assert ([*db.keys("jobs:")], entries(db, "jobs")) == ([b"jobs:j0"], [])


# ---- the commands for operators ----


def test_find_reads_its_arguments_by_the_types_of_the_index(cli, db):
    posts = db.table("posts", Post, indexes=POST_INDEXES)
    posts.put_many({f"p{n}": Post("9", n, datetime(2026, n, 1, tzinfo=UTC)) for n in range(1, 6)})

    bounds = ("--start", "2026-02-01T00:00:00Z", "--end", "2026-05-01T00:00:00Z")
    lines = cli("table", "find", "posts", "author", 9, *bounds, "--reverse", "--limit", 2, "--json")
    rows = [*map(json.loads, lines.splitlines())]

    assert [(each["id"], each["record"]["votes"]) for each in rows] == [("p4", 4), ("p3", 3)]
    assert [x.split("\t")[:2] for x in cli("table", "list").splitlines()[1:]] == [
        ["posts", "author"],
        ["posts", "votes"],
    ]


@pytest.mark.long
def test_find_tells_numbers_from_texts_and_refuses_what_it_cannot_read(cli, db):
    things = db.table("things", indexes={"x": Index("x")})
    things.put_many({"number": {"x": 9}, "text": {"x": "9"}, "seven": {"x": "7"}, "a": {"x": "é"}})
    db.table("posts", Post, indexes=POST_INDEXES).put("p", Post("a", 1, datetime.now(UTC)))

    def ids(value):
        lines = cli("table", "find", "things", "x", value).splitlines()
        return [line.split("\t")[0] for line in lines if "\t" in line]

    assert [*map(ids, ("9", '"9"', "é", "8"))] == [["number"], ["text"], ["a"], []]
    assert "'\"7\"'" in cli("table", "find", "things", "x", 7, status=1)
    for words in ("votes", "many"), ("votes", 1, "--start", 1), ("unknown", 1):
        cli("table", "find", "posts", *words, status=2)
    cli("table", "find", "posts", "author", "a", "--start", "soon", status=2)
    cli("table", "find", "absent", "x", 1, status=1)
    cli("table", "build", "no table", status=2)


@pytest.mark.long
def test_build_completes_an_index_once_every_record_fits(nodes, cli, db):
    db.as_json().put_many({f"jobs:{x}": y for x, y in jobs(range(20)).items()})
    db.as_json().put("jobs:bad", job(1) | {"rank": [1, 2]})
    table = db.table("jobs", indexes=INDEXES)
    table.put("j0", job(0))
    cli("table", "find", "jobs", "state", "new", status=1)

    assert "jobs:bad" in cli("table", "build", "jobs", status=1)
    assert states(nodes, db, "jobs")["state"] is False
    cli("delete", "jobs:bad")
    assert "20 records" in cli("table", "build", "jobs")

    assert_exact(db, "jobs", 20)


@pytest.mark.long
def test_only_the_application_completes_an_index_that_needs_its_model(
    nodes, client, cli, db, tmp_path
):
    db.as_json().put("users:1", {"name": "ada"})
    users = db.table("users", User, indexes={"name": Index("name")})
    users.put("2", User(name="Bob"))

    assert "build_indexes()" in cli("table", "build", "users", status=1)
    assert states(nodes, db, "users") == {"name": False}

    users.build_indexes()
    assert "rewrite=True" in cli("import", "-", typed=json_lines("users", {"3": {"name": "cy"}}))
    cli("export", "--out", tmp_path / "users.jsonl")
    run(nodes, "backup", tmp_path / "backup", "--keyspace", db.name)
    imported, piped, restored, filled = (new_keyspace(client) for _ in range(4))
    run(nodes, "import", tmp_path / "users.jsonl", "--keyspace", imported.name)
    text = (tmp_path / "users.jsonl").read_text()
    run(nodes, "import", "-", "--keyspace", piped.name, typed=text)
    cli("restore", tmp_path / "backup", "--into", restored.name)
    cli("restore", tmp_path / "backup", "--into", filled.name, "--missing")
    for each in (imported, piped, restored, filled):
        assert "application" in run(nodes, "table", "list", "--keyspace", each.name)
        copy = each.table("users", User, indexes={"name": Index("name")})
        assert [x for x, _ in copy.find(name="cy")] == ["3"]


# ---- restores ----


def test_a_restore_computes_the_entries_from_the_records(client, cli, db, table, tmp_path):
    table.put_many(jobs(range(40)))
    table.put("j40", job(40), ttl=1_000)
    db.delete("jobs:j7")  # A backup under writes has entries without records, and the reverse.
    db.as_json().put("jobs:j8", job(41))
    cli("backup", tmp_path)
    restore = ("restore", tmp_path, "--into", f"{db.name}_copy")

    cli(*restore)
    assert "already complete" in cli(*restore)

    wait_for_topology(client)
    copy = client.keyspace(f"{db.name}_copy")
    assert_exact(copy, "jobs", 40)
    assert copy.get_latest("jobs:j1") == db.get_latest("jobs:j1")
    assert sum(bool(row.expires_ms) for _, row in copy.collection_rows("jobs:_index:")) == 2
    copy.table("jobs", indexes=INDEXES).delete("j1")
    assert_exact(copy, "jobs", 39)


@pytest.mark.long
def test_a_restore_of_a_backup_under_writes_resumes_after_a_kill_at_any_step(
    nodes, client, cli, db, table, tmp_path
):
    table.put_many(jobs(range(600)))
    with writers(db, "jobs", range(600)):
        cli("backup", tmp_path)
    (saved,) = json.loads(run(nodes, "backup", tmp_path, "--list", "--json"))
    keys = saved["keyspaces"][db.name]
    copy = new_keyspace(client)
    restore = ("restore", tmp_path, "--keyspace", db.name, "--into", copy.name)

    for after in (1, keys - 100, keys + 1):
        with suspended(nodes, *restore, after=after) as process:
            process.kill()
        assert states(nodes, copy, "jobs") == {"state": False, "mail": False}
        with pytest.raises(kvclient.IndexIncomplete):  # It would complete a part of the table.
            copy.table("jobs", indexes=INDEXES).build_indexes()
    assert entries(copy, "jobs")
    assert "already complete" not in run(nodes, *restore)

    assert_exact(copy, "jobs", 600)


RELEASED_BACKUP = """
import kvclient
from kvclient import Index
from kvnode.cli.main import main
_, seeds, keyspace, folder = sys.argv
indexes = {"state": Index("state", order="rank"), "mail": Index("mail")}
with kvclient.Client(seeds, timeout=30) as client:
    db = client.keyspace(keyspace)
    records = {f"j{n}": {"state": "new", "rank": n, "mail": str(n)} for n in range(9)}
    db.table("jobs", indexes=indexes).put_many(records)
    db.as_json().put("jobs:j1", records["j2"])
sys.argv = ["kvnode", "backup", folder, "--keyspace", keyspace, "--seeds", seeds]
sys.exit(main())
"""


@pytest.mark.long
def test_a_table_in_a_backup_of_the_latest_release_is_restored(nodes, client, cli, db, tmp_path):
    tree, folder = releases.unpack(releases.LATEST, tmp_path), tmp_path / "backups"
    releases.run(tree.python(RELEASED_BACKUP, nodes.seeds, db.name, str(folder)))
    copy = new_keyspace(client)

    cli("restore", folder, "--into", copy.name)

    assert_exact(copy, "jobs", 9)


@pytest.mark.long
def test_a_restore_fails_if_an_index_cannot_hold_a_record(nodes, client, cli, db, table, tmp_path):
    db.as_json().put("jobs:bad", job(1) | {"rank": [1, 2]})
    cli("backup", tmp_path)
    copy = new_keyspace(client)

    assert "jobs:bad" in cli("restore", tmp_path, "--into", copy.name, status=1)
    assert states(nodes, copy, "jobs") == {"state": False, "mail": True}
    cli("restore", tmp_path, "--into", copy.name, status=1)

    db.delete("jobs:bad")
    assert "jobs:bad" in cli("restore", tmp_path, "--missing", status=1)
    assert db.get("jobs:bad") is None


@pytest.mark.long
def test_a_restore_indexes_a_record_that_is_stored_in_parts(client, cli, db, table, tmp_path):
    large = job(1) | {"text": "x" * 700_000}
    cli("import", "-", typed=json_lines("late", {"j1": large, "j2": "{" * 700_000}))
    db.collection("late:_table").put("indexes", db.collection("jobs:_table").get("indexes"))
    cli("backup", tmp_path)
    copy = new_keyspace(client)

    cli("restore", tmp_path, "--into", copy.name)

    assert found(copy.table("late", indexes=INDEXES)) == {"j1": large}


@pytest.mark.long
def test_a_restore_refuses_a_keyspace_in_which_a_table_is_declared(client, cli, table, tmp_path):
    cli("backup", tmp_path)
    used = new_keyspace(client)
    assert not [*used.table("jobs", indexes={"rank": Index("rank")}).find(rank=1)]
    assert "nothing was restored" in cli("restore", tmp_path, "--into", used.name, status=1)


def test_restoring_missing_records_brings_back_only_their_entries(cli, db, table, tmp_path):
    table.put_many(jobs(range(30)))
    table.touch("j11", ttl=1_000)
    cli("backup", tmp_path)
    table.delete_many(jobs(range(5, 25)))
    table.put("j12", job(12, "done") | {"mail": "new@example.org"})

    assert "restored 9 missing keys" in cli("restore", tmp_path, "--missing", "--prefix", "jobs:j1")

    assert_exact(db, "jobs", 20)
    assert 900 < table.ttl("j11") <= 1_000
    table.delete_many(jobs(range(10, 20)))
    assert_exact(db, "jobs", 10)


@pytest.mark.long
def test_restoring_a_whole_table_repairs_entries_that_were_lost_alone(
    nodes, cli, db, table, tmp_path
):
    table.put_many(jobs(range(900)))
    cli("backup", tmp_path)
    table.delete_many(jobs(range(300, 900)))
    table.put("j900", job(900))
    restore = ("restore", tmp_path, "--missing", "--prefix", "jobs:", "--keyspace", db.name)
    listed = run(nodes, *restore, "--dry-run")
    assert "600 missing keys" in listed
    assert "jobs:_" not in listed
    assert_exact(db, "jobs", 301)

    with writers(db, "jobs", range(290, 320)):
        with finished(start(nodes, *restore)) as process:
            until(lambda: any(db.get_many(f"jobs:j{n}" for n in range(400, 420))), what="a record")
            process.kill()
        moving = jobs(range(290, 320))  # These can move between two queries.
        assert dict(table.items()).keys() - moving.keys() <= found(table).keys()
        db.collection(next(x for x in entries(db, "jobs") if b"m900@" in x)).delete_range()
        run(nodes, *restore)

    assert found(table) == dict(table.items())
    assert len(found(table)) == 901
    assert [x for x, _ in table.find(mail="m900@example.org")] == ["j900"]


@pytest.mark.long
def test_missing_declarations_return_and_several_tables_share_one_wait(client, cli, db, tmp_path):
    names = [f"t{number}" for number in range(16)]
    for name in names:
        db.table(name, indexes=INDEXES).put_many(jobs(range(5)))
    cli("backup", tmp_path)
    copy, began = new_keyspace(client), time.monotonic()

    cli("restore", tmp_path, "--missing", "--into", copy.name)

    assert time.monotonic() - began < 20
    for name in names:
        assert_exact(copy, name, 5)


def damage(cluster, pattern, content):
    """Destroy some bytes in the files of all nodes, which have been stopped, and start them."""
    for name in cluster.ids:
        folder = cluster.node(name).folder
        files = [x for x in (folder / "store").glob(pattern) if content in x.read_bytes()]
        assert files
        for file in files:
            file.write_bytes(file.read_bytes().replace(content, bytes(len(content))))
        (folder / "rebuild").write_text("a read has failed\n")
    cluster.revive(*cluster.ids)


@pytest.mark.long
@pytest.mark.parametrize("files", ["*.sst", "*.log"])
def test_queries_are_right_or_refused_after_a_loss(tmp_path, files):
    rare = random.Random(1).randbytes(40).hex()
    refusals = kvclient.IndexIncomplete, kvclient.CorruptData
    with Cluster(3, links=False) as cluster, cluster.client(timeout=30, session=False) as db:
        table = db.table("jobs", indexes=INDEXES)
        table.put_many(jobs(range(400)))
        run(cluster, "backup", tmp_path)
        table.put_many(jobs(range(400, 420)) | {"rare": job(1) | {"mail": rare}})
        name = next(x for x in entries(db, "jobs") if rare.encode() in x)
        db.collection(name).put("marker", marker := random.Random(2).randbytes(40))
        db.wait_converged(30)
        cluster.kill(*cluster.ids, signal=signal.SIGTERM if files == "*.sst" else signal.SIGKILL)
        damage(cluster, files, marker)
        db.wait_converged(30)
        run(cluster, "put", "plain:1", "{}")

        if files == "*.log":  # The nodes have lost their votes too.
            run(cluster, "restore", tmp_path, "--missing", "--timeout", 3, status=1)
            run(cluster, "recover", "--yes")
        else:
            run(cluster, "restore", tmp_path, "--missing", "--prefix", "jobs:", status=1)
        with cluster.client() as fresh, pytest.raises(refusals):
            [*fresh.table("jobs", indexes=INDEXES).find(mail=rare)]
        run(cluster, "restore", tmp_path, "--missing")

        assert found(table) == dict(table.items())
        assert jobs(range(400)).items() <= found(table).items()
        for record_id, record in table.items():
            assert [x for x, _ in table.find(mail=record["mail"])] == [record_id]
