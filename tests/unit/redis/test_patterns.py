"""Redis's glob patterns."""

from fnmatch import fnmatchcase

import pytest

from kvnode.redis.protocol.patterns import literal_prefix, matches


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        (b"", [b""], [b"a"]),
        (b"*", [b"", b"a\nb"], []),
        (b"a?c", [b"abc", b"a\nc", b"a\xffc"], [b"ac", b"abbc", b"Abc", b"abc\n"]),
        (b"a**b*c", [b"abc", b"abcbc", b"axbxc"], [b"acb", b"abcx"]),
        (b"ab*ba", [b"abba"], [b"aba"]),
        (b"[ab]", [b"a", b"b"], [b"c", b"ab", b""]),
        (b"[^ab]", [b"c", b"^", b"\x00"], [b"a", b""]),
        (b"[!a]", [b"!", b"a"], [b"b"]),
        (b"[c-a]", [b"a", b"b", b"c"], [b"-", b"d"]),
        (b"[a\\-c]", [b"a", b"-", b"c"], [b"b"]),
        (b"[\\]]", [b"]"], [b"\\"]),
        (b"[]a", [], [b"a", b"]a", b"]"]),
        (b"[^]a", [b"xa"], [b"a"]),
        (b"x[ab", [b"xa", b"xb"], [b"x[ab"]),
        (b"[a-]", [b"a", b"]", b"_"], [b"-"]),
        (b"a\\*", [b"a*"], [b"ab", b"a\\*"]),
        (b"a\\", [b"a\\"], [b"a"]),
        (b"(a.+|$", [b"(a.+|$"], [b"ab"]),
    ],
)
def test_pattern_follows_the_rules_of_redis(pattern, matching, others):
    assert [text for text in matching + others if matches(pattern, text)] == matching
    assert all(text.startswith(literal_prefix(pattern)) for text in matching)


def test_stars_and_question_marks_agree_with_fnmatch(rng):
    for _ in range(2000):
        pattern = bytes(rng.choices(b"ab**?", k=rng.randrange(7)))
        text = bytes(rng.choices(b"ab", k=rng.randrange(7)))
        assert matches(pattern, text) == fnmatchcase(text, pattern), (pattern, text)


def test_many_stars_do_not_take_exponential_time():
    assert not matches(b"a*" * 500 + b"b", b"a" * 4000)
    assert matches(b"a*" * 500 + b"b", b"a" * 4000 + b"b")


@pytest.mark.parametrize(
    ("pattern", "prefix"),
    [(b"user:*", b"user:"), (b"a\\*b?c", b"a*b"), (b"*a", b""), (b"a[b]", b"a"), (b"ab", b"ab")],
)
def test_literal_prefix_ends_at_the_first_wildcard(pattern, prefix):
    assert literal_prefix(pattern) == prefix
