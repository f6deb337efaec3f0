"""`kvnode get`, `put` and `delete`, with a fake client that records its calls."""

from __future__ import annotations

import io
import sys
from pathlib import Path

import pytest

import kvclient
from kvnode.cli.cluster import target
from kvnode.cli.data import requests
from kvnode.core.ring.topology import Resolve
from kvnode.core.settings import Limits
from kvnode.core.versions.resolve import decide
from tests.support.fakes.client import SEEDS, STAMP, FakeClient
from tests.unit.cli.builders import OnTerminal, Run
from tests.unit.core.builders import record, version


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeClient:
    made = FakeClient()
    monkeypatch.setattr(kvclient, "Client", made)
    monkeypatch.setattr(target, "any_reachable", lambda *_, **__: True)
    return made


def test_get_writes_the_raw_value_to_a_pipe(run: Run, fake: FakeClient) -> None:
    assert run("get", "k", *SEEDS) == (0, "v\x1b\n", "")
    assert fake.asked == [
        (("a:1", "b:2"), 5.0),
        ("default",),
        (b"k", {"r": None, "timeout": 5.0}),
        ("closed",),
    ]


def test_a_value_is_escaped_on_a_terminal(
    run: Run, fake: FakeClient, on_terminal: OnTerminal
) -> None:
    shown = on_terminal()
    assert run("get", "k", *SEEDS)[0] == 0
    assert shown() == "v\\x1b\n\n"


def test_flags_reach_the_client(run: Run, fake: FakeClient) -> None:
    run("get", "k", *SEEDS, "--r", "3", "--timeout", "1.5", "--keyspace", "carts")
    assert fake.asked[1:3] == [
        ("carts",), (b"k", {"r": 3, "timeout": 1.5}),
    ]  # fmt: skip


def test_region_and_level_reach_the_client_unless_the_call_is_conditional(run, fake):
    assert run("put", "k", "v", *SEEDS, "--region", "us", "--consistency", "each")[0] == 0
    assert (fake.region, fake.consistency) == ("us", "each")
    for words in (("get", "k", "--latest"), ("put", "k", "v", "--if-absent")):
        status, _, error = run(*words, *SEEDS, "--consistency", "local")
        assert (status, "always global" in error) == (2, True)


def test_get_fails_for_a_missing_key_but_not_for_an_empty_value(run: Run, fake: FakeClient) -> None:
    fake.record = None
    assert run("get", "k\x07", *SEEDS) == (1, "", "kvnode: key 'k\\x07' not found\n")
    fake.record = kvclient.Record(b"", b"", STAMP)
    assert run("get", "k", *SEEDS) == (0, "", "")


def test_put_reads_the_value_from_an_argument_a_file_or_stdin(
    run: Run, fake: FakeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").write_bytes(b"\0of a file\n")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"from stdin\n")))
    for word in ("word", f"@{tmp_path / 'file'}", "-", ""):
        assert run("put", "k", word, *SEEDS, "--w", "2", "--ttl", "9")[0] == 0
    assert [one[1] for one in fake.asked if len(one) == 3] == [
        b"word", b"\0of a file\n", b"from stdin\n", b"",
    ]  # fmt: skip
    assert fake.asked[2][2] == {"ttl": 9.0, "w": 2, "timeout": 5.0}


def test_put_and_delete_print_the_nodes_that_acknowledged(run: Run, fake: FakeClient) -> None:
    assert run("put", "k", "word", *SEEDS) == (0, "stored 4 B on n1, n2\n", "")
    assert run("delete", "k", *SEEDS) == (0, "deleted on n3, if it existed\n", "")


def test_a_put_refuses_a_timeout_that_is_meant_as_a_ttl(run, fake):
    for condition in ((), ("--if-absent",)):
        status, _, output = run("put", "k", "v", "--timeout", "300", *condition, *SEEDS)
        assert (status, "--ttl" in output, fake.asked) == (2, True, [])
    assert run("put", "k", "v", "--timeout", "299", *SEEDS)[0] == 0
    assert run("put", "k", "v", "--timeout", "300", "--ttl", "never", *SEEDS)[0] == 0


def test_a_put_leaves_the_long_timeout_of_a_url_to_the_client(run, fake):
    assert run("put", "k", "v", "--seeds", "kvnode://127.0.0.1:1?timeout=600")[0] == 0
    assert (fake.asked[0][1], fake.asked[2][2]["timeout"]) == (600, None)


def test_put_reports_a_missing_file_before_connecting(run: Run, fake: FakeClient) -> None:
    assert run("put", "k", "@missing", *SEEDS) == (
        1, "", "kvnode: file not found: missing; pass --raw to use @missing literally\n",
    )  # fmt: skip
    assert fake.asked == []


def test_put_raw_stores_the_argument_literally(run: Run, fake: FakeClient) -> None:
    for word in ("@ada", "-", "@"):
        assert run("put", "k", word, "--raw", *SEEDS)[0] == 0
    assert [one[1] for one in fake.asked if len(one) == 3] == [b"@ada", b"-", b"@"]


def test_an_endless_file_is_refused(
    run: Run, fake: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "VALUE_BYTES", 1000)
    status, _, output = run("put", "k", "@/dev/zero", *SEEDS)
    assert status == 1
    assert f"{Limits().value_bytes:,}" in output
    assert "`kvnode load`" in output


def test_client_errors_are_printed_unchanged(run: Run, fake: FakeClient) -> None:
    fake.error = kvclient.InvalidRequest("r must be 1 to 3, got 9")
    assert run("get", "k", *SEEDS) == (2, "", "kvnode: r must be 1 to 3, got 9\n")
    fake.error = kvclient.Unavailable("1 of 2 replicas")
    assert run("get", "k", *SEEDS) == (1, "", "kvnode: 1 of 2 replicas\n")


def siblings(*values: bytes | None) -> tuple[kvclient.Sibling, ...]:
    return tuple(
        kvclient.Sibling(f"{i:016x}:1", value, STAMP, value is None, 0, i == 0)
        for i, value in enumerate(values)
    )


def test_get_fails_if_a_key_has_several_sibling_values(run: Run, fake: FakeClient) -> None:
    fake.error = kvclient.MultipleValues((b"a", b"b"), b"")
    status, out, output = run("get", "k", *SEEDS)
    assert (status, out) == (1, "")
    assert output.startswith("kvnode: 2 concurrent values")


def test_explain_shows_replicas_votes_and_the_rule(run: Run, fake: FakeClient) -> None:
    report = kvclient.ReplicaReport("n1", "record", 1.25, ("a:1",), "a:1", True, True, "ok")
    fake.record = kvclient.Record(
        b"a", b"", STAMP, siblings(b"a", b"\x1b"), {"n1": f"{0:016x}:1"},
        kvclient.Confidence.VOTED, kvclient.Explain("most votes", (report,), ("n2",)),
    )  # fmt: skip
    status, out, _ = run("get", "k", *SEEDS, "--explain")
    assert status == 0
    assert out.splitlines() == [
        "value       a",
        "decided by  most votes (voted)",
        "written     2023-11-14 22:13:20.000Z",
        "repaired    n2",
        "",
        "replica\tpart\tanswer\tlatency\tversions\tvote\tchecksum\tproven",
        "n1\tprimary\trecord\t1.2 ms\ta:1\ta:1\tok\tyes",
        "",
        "version\twritten\tvotes\toutcome\tvalue",
        f"{0:016x}:1\t2023-11-14 22:13:20.000Z\t1\twon\ta",
        f"{1:016x}:1\t2023-11-14 22:13:20.000Z\t0\t-\t\\x1b",
    ]


def test_explain_of_a_missing_key_prints_the_rule_and_fails(run: Run, fake: FakeClient) -> None:
    explain = kvclient.Explain("r replicas agree", (), ())
    fake.record = kvclient.Record(None, b"", 0, explain=explain)
    status, out, _ = run("get", "k", *SEEDS, "--explain")
    assert status == 1
    assert out.startswith("value       absent\ndecided by  r replicas agree (agreed)\n")


def test_a_key_may_be_in_a_collection(run: Run, fake: FakeClient) -> None:
    for words in (("get", "k"), ("put", "k", "v"), ("delete", "k")):
        fake.asked.clear()
        status, _, _ = run(*words, "--in", "room:7", *SEEDS)
        assert status == 0
        assert fake.asked[1:3] == [("default",), ("in", b"room:7")]


def test_get_of_a_missing_key_points_out_a_collection_with_that_name(run, fake, monkeypatch):
    fake.record = None
    monkeypatch.setattr(fake, "keys", lambda **_: iter([b"entry"]))
    missing = "kvnode: key 'q' not found\n"
    note = "there is a collection named q: `kvnode range q --seeds a:1,b:2` prints its entries"

    assert run("get", "q", *SEEDS) == (1, "", f"{missing}kvnode: {note}\n")
    assert run("get", "q", "--in", "other", *SEEDS) == (1, "", missing)


def test_explain_names_no_winner_in_a_siblings_keyspace(run: Run, fake: FakeClient) -> None:
    held = record(version("a1", b"a"), version("b1", b"b"))
    decision = decide(held, owners=(1,), unanswered=0, now_ms=0, resolve=Resolve.SIBLINGS)
    explain = kvclient.Explain(decision.rule, (), ())
    confidence = kvclient.Confidence[decision.confidence.name]
    fake.record = kvclient.Record(
        b"a", b"", STAMP, siblings(b"a", b"b"), confidence=confidence, explain=explain
    )
    rows = run("get", "k", *SEEDS, "--explain")[1].splitlines()[-2:]
    assert [row.split("\t")[3] for row in rows] == ["awaits merge"] * 2
