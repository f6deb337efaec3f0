"""The URL that names a cluster."""

from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvproto.text.url import ClusterURL, format_url, read_url


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a:1, b:2", ClusterURL(("a:1", "b:2"))),
        (" KVNODE://a/\n", ClusterURL(("a:7001",))),
        ("kvnode://[::1],[::2]:5, a:1,a:1,", ClusterURL(("[::1]:7001", "[::2]:5", "a:1"))),
        ("kvnode://[fe80::1%25eth0]:1", ClusterURL(("[fe80::1%eth0]:1",))),
        ("kvnode://a:1/caf%C3%A9%2F1/", ClusterURL(("a:1",), keyspace="café/1")),
        ("kvnode://:p@a:1", ClusterURL(("a:1",), password="p")),
        ("kvnode://u@x.org:p@q,r:+@a:1", ClusterURL(("a:1",), user="u@x.org", password="p@q,r:+")),
        (
            "kvnode://a:1?tls=/c+d&timeout=.5&region=eu&failover=us,ap&consistency=local&",
            ClusterURL(("a:1",), None, None, None, "/c+d", 0.5, "eu", ("us", "ap"), "local"),
        ),
    ],
)
def test_a_url_gives_its_seeds_and_settings(text, expected):
    assert read_url(text) == expected


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("kvnode://", "no seed"),
        ("kvnode://a:1,b:", "host 2"),
        ("kvnode://::1:7001", "brackets"),
        ("kvnode://a/b/c", "one keyspace"),
        ("kvnode://a:1,kvnode://b:1", "one keyspace"),
        ("kvnode://a/%ff", "UTF-8"),
        ("kvnode://a\n/b", "line break"),
        ("kvnode://u:@a", "empty"),
        ("kvnode://a?tls=/home/x@y", "%40"),
        ("kvnode://a?timout=1", "did you mean timeout"),
        ("kvnode://a?db=1", "option 1 of the URL is unknown"),
        ("kvnode://a?region=eu&region=us", "more than once"),
        ("kvnode://a?region", "no value"),
        ("kvnode://a?timeout=nan", "above 0"),
        ("kvnode://a?timeout=2s", "above 0"),
        ("kvnode://a?tls=true", "directory"),
        ("kvnode://a?consistency=all", "local, global or each"),
        ("redis://a:1/0", "write kvnode://"),
    ],
)
def test_an_invalid_url_is_refused_with_advice(text, advice):
    with pytest.raises(ValueError, match=advice):
        read_url(text)


@given(
    st.sampled_from(["kvnode://u:", "redis://:", "http://u:", "kvnode:/u:", "'kvnode://u:", "u:"]),
    st.lists(st.sampled_from(["QZ", "9876", "%ff", "\udcff", *"@/#?,:%&=[] \n"]), max_size=8),
    st.sampled_from(["a:1", "a:x", "", "a:1/k?timeout=x", "a:1?x=1"]),
)
def test_no_piece_of_an_unescaped_password_is_shown(start, pieces, end):
    try:
        shown = repr(read_url(f"{start}9876{''.join(pieces)}QZ@{end}"))
    except ValueError as error:
        shown = repr((error, error.__context__, error.__cause__))
    assert "QZ" not in shown and "9876" not in shown


@given(st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1))
def test_any_percent_encoded_text_is_restored(text):
    assert read_url(f"kvnode://u:{quote(text, safe='')}@a").password == text
    assert read_url(format_url(["a:1"], tls=f"/{text}")).tls == f"/{text}"


def test_the_option_nodes_names_the_node_behind_each_host():
    url = read_url(format_url(["a:1", "a:2"], nodes="n2,n1"))
    assert url.seeds == ("a:1", "a:2")
    assert url.seeds.address_of == {"n2": "a:1", "n1": "a:2"}


@pytest.mark.parametrize("nodes", ["n1", "n1,n1", "n1,", "n1,n2,n3"])
def test_the_option_nodes_needs_one_id_for_each_host(nodes):
    with pytest.raises(ValueError, match="for each host"):
        read_url(f"kvnode://a:1,a:2?nodes={nodes}")
