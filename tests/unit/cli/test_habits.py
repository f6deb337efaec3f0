"""Commands refuse a pattern as a prefix, and a Unix time as a TTL, before they change anything."""

import time

import pytest

from kvnode.cli.exports.expiry import parse_ttl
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
        ("range c --prefix user:* --delete", "literal"),
        ("restore {folder} --missing --prefix user:*", "literal"),
        ("user add ada --read default user:*", "literal"),
        ("range c z a --reverse", "lower bound"),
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


def test_an_imported_ttl_must_not_be_a_unix_time():
    with pytest.raises(ValueError, match="expires"):
        parse_ttl(str(int(time.time()) + 60), is_json_number=True)
