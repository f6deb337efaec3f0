"""`kvnode get` and `kvnode range` on typed keys."""

from __future__ import annotations

import pytest

from kvnode.cli.main import main

pytestmark = pytest.mark.slow
MANY = [f"{number:04}" for number in range(2_500)]


@pytest.fixture(scope="module")
def seeds(trio):
    with trio.client(timeout=60) as db:
        db.hash("hash").update({"f": b"1\t\xff", "g": b""})
        db.set("set").update(MANY)
        db.sorted_set("scores").update({"b": 1, "a": 2.5})
        db.list("list").extend(each.encode() for each in MANY)
        db.hyperloglog("estimate").add("a")
        db.run_commands([("XADD", "stream", f"{at}-0", "f", "v") for at in range(1, 301)])
        db.hash("both").put("field", b"1")
        db.collection("both").put("entry", b"2")
        db.put("plain", b"1")
        return ",".join(member.address for member in db.topology.members)


@pytest.fixture
def run(seeds, capfd):
    def call(words, status=0):
        assert main([*words.split(), "--seeds", seeds]) == status
        output = capfd.readouterr()
        assert not (status and output.out)
        return output.err if status else output.out.splitlines()

    return call


@pytest.mark.parametrize("name", ["plain", "absent"])
def test_an_empty_range_points_out_a_key_of_that_name(seeds, capfd, name):
    assert main(["range", name, "--seeds", seeds]) == 0
    output = capfd.readouterr()
    assert not output.out and (f"kvnode get {name}" in output.err) == (name == "plain")


@pytest.mark.parametrize("command", ["get", "range"])
def test_each_member_is_a_line(run, command):
    assert sorted(run(f"{command} hash")) == ["f\t1\\x09\\xff", "g\t"]
    assert sorted(run(f"{command} set")) == MANY
    assert run(f"{command} scores") == ["b\t1", "a\t2.5"]
    assert run(f"{command} list") == MANY
    assert run(f"{command} stream") == [f"{at}-0\tf\tv" for at in range(1, 301)]
    assert run(f"{command} estimate") == ["1"]


def test_a_range_can_be_reversed_limited_and_narrowed(run):
    assert run("range list --reverse --limit 2") == ["2499", "2498"]
    assert run("range scores --reverse --limit 1") == ["a\t2.5"]
    assert run("range stream --reverse")[::299] == ["300-0\tf\tv", "1-0\tf\tv"]
    assert run("range hash --prefix g") == ["g\t"]
    assert len(run("range set --prefix 1 --limit 3")) == 3


@pytest.mark.parametrize(
    "words",
    ["range hash --reverse", "range hash a b", "range hash --delete", "range hash --r 1",
     "get hash --latest --json", "get hash --explain"],
)  # fmt: skip
def test_an_option_that_does_not_apply_to_a_typed_key_is_refused(run, words):
    assert "is a hash" in run(words, status=2)
    assert len(run("get hash")) == 2


def test_a_collection_is_not_mixed_with_a_typed_key_of_the_same_name(run):
    assert run("get both") == ["field\t1"]
    assert run("range both") == ["entry\t2"]
    assert run("range both --prefix f") == run("range absent") == run("range plain") == []


def test_reading_a_hash_as_a_collection_names_the_right_command(run):
    assert "kvnode get hash" in run("get --in hash f", status=1)
