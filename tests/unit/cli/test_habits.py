"""Commands refuse a pattern as an unnamed prefix and a Unix time as a TTL, but no ordinary data."""

import time

import pytest

from kvnode.cli.exports.expiry import parse_ttl
from kvproto import kv_pb2 as pb
from tests.support.fakes.cluster import FakeCluster


@pytest.fixture
def cluster():
    fake = FakeCluster()
    yield fake
    fake.close()


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("keys user:*", "literal"),
        ("count user:*", "literal"),
        ("collections *", "literal"),
        ("export user:*", "literal"),
        ("save user:* {folder}", "literal"),
        ("watch user:*", "literal"),
        ("put k v --ttl {now}", "Unix time"),
        ("incr k --ttl {now}000", "Unix time"),
        ("touch k --ttl {now}", "Unix time"),
        ("import - --ttl {now}", "Unix time"),
        ("touch k", "--ttl"),
    ],
)
def test_a_habit_is_wrong_usage(run, cluster, tmp_path, command, advice):
    words = [each.format(folder=tmp_path, now=int(time.time())) for each in command.split()]
    status, _, output = run(*words, "--seeds", cluster.seeds)
    assert (status, advice in output, cluster.received) == (2, True, [])


@pytest.mark.parametrize("prefix", ["M*", "*/*", r"a\*"])
@pytest.mark.parametrize(
    "command",
    [
        "keys --prefix {}",
        "count --prefix={}",
        "collections --prefix {}",
        "export --prefix {}",
        "save --prefix {} {folder}",
        "save {folder} --prefix {}",
        "range c --prefix {}",
    ],
)
def test_a_named_prefix_is_literal(run, cluster, tmp_path, command, prefix):
    def page(request):
        scans.append(request)
        return pb.ListResponse(entries=[pb.ListEntry(key=b"k")] if request.collection else [])

    scans = []
    for node in cluster.nodes:
        node.on_list = page
    words = [each.format(prefix, folder=tmp_path) for each in command.split()]
    assert run(*words, "--seeds", cluster.seeds)[0] == 0
    assert scans[0].prefix == prefix.encode()


def test_a_prefix_cannot_be_given_twice(run, cluster):
    assert run("keys", "a", "--prefix", "b", "--seeds", cluster.seeds)[0] == 2


def test_a_key_with_a_star_can_be_deleted_whether_or_not_it_exists(run, cluster):
    for words in ("put a:*/* v", "delete a:*/*", "delete a:*/*"):
        assert run(*words.split(), "--seeds", cluster.seeds)[0] == 0
    assert cluster.table["default", b"a:*/*"][0] is None


def test_an_imported_ttl_must_not_be_a_unix_time():
    with pytest.raises(ValueError, match="expires"):
        parse_ttl(str(int(time.time()) + 60), is_json_number=True)
