"""The kinds of settings, their error messages, and the line numbers in those."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.runtime.settings import toml
from kvnode.runtime.settings.toml import ADDRESS, NODE_ID, ConfigError, Source, address_fault


@pytest.mark.parametrize("good", ["127.0.0.1:7001", "localhost:1", "[::1]:7001", "a.b-c:64535"])
def test_an_address_of_host_and_port_is_allowed(good: str) -> None:
    assert ADDRESS.allows(good)
    assert address_fault(good) is None


def test_the_highest_ports_are_left_to_metrics() -> None:
    assert address_fault("host:64536") == "the port must be a whole number from 1 to 64535"
    assert not ADDRESS.allows("host:64536")


@pytest.mark.parametrize("host", ["localhost", "LocalHost", "127.0.0.2", "[::1]"])
def test_loopback_hosts_are_recognized(host: str) -> None:
    assert toml.is_loopback(host)


@pytest.mark.parametrize("bad", ["", "-a", ".", "..", "a/b", "a b", "é", "x" * 65, 7])
def test_a_node_id_is_a_plain_name_since_it_names_a_folder(bad: object) -> None:
    assert not NODE_ID.allows(bad)
    assert NODE_ID.allows("n1")
    assert NODE_ID.allows("rack-2.node_3")


@pytest.mark.parametrize(
    ("kind", "good", "bad"),
    [
        (toml.whole(1, 9), [1, 9], [0, 10, True, 2.0, "2", None]),
        (toml.number(0, 1), [0, 1, 0.5], [-0.1, 1.1, True, "1", float("nan"), float("inf")]),
        (toml.power_of_two(8), [1, 2, 4, 8], [0, -2, 3, 16, True, 4.0]),
        (toml.one_of(["a", "b"]), ["a", "b"], ["c", "", 1, []]),
        (toml.text(3), ["", "abc", "é"], ["abcd", "éé", "a\n", 3]),
        (toml.name(3), ["a", "abc"], ["", "abcd", "\0", "\x1b", 3]),
        (toml.TRUE_OR_FALSE, [True, False], [0, 1, "true"]),
    ],
    ids=lambda value: value.words if isinstance(value, toml.Kind) else "",
)
def test_each_kind_accepts_only_its_values(
    kind: toml.Kind, good: list[object], bad: list[object]
) -> None:
    assert [value for value in good if not kind.allows(value)] == []
    assert [value for value in bad if kind.allows(value)] == []


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (True, "true"),
        ("two", '"two"'),
        ('a"\x1b[31m', '"a\\"\\x1b[31m"'),
        (float("nan"), "nan"),
        ({"a": 1}, "a table"),
        ([1], "a list"),
        ("x" * 5000, '"' + "x" * 76 + "..."),
    ],
)
def test_a_refused_value_is_shown_short_and_without_control_bytes(value: object, text: str) -> None:
    assert toml.shown(value) == text


TEXT = """\
# a comment
[cluster]
name = "x"   # another
[[node]]
id = "n1"
  [[node]]
"id" = "n2"
weights = [
  [1],
]
[keyspace."a.b"]
n = 3
"""


@pytest.mark.parametrize(
    ("path", "key", "line"),
    [
        (("cluster",), "name", 3),
        (("cluster",), "", 2),
        (("node", 0), "id", 5),
        (("node", 1), "id", 7),
        (("node", 1), "weights", 8),
        (("node", 1), "absent", 6),
        (("keyspace", "a.b"), "n", 12),
        (("limits",), "", None),
    ],
)
def test_a_key_is_found_at_its_line_or_else_its_table(
    path: toml.TablePath, key: str, line: int | None
) -> None:
    assert Source.parse(TEXT, "f").line(path, key) == line


@pytest.mark.parametrize(
    ("content", "place"),
    [
        ("a = 1\nb = = 2\n", "f:2:5: not valid TOML: invalid value"),
        ("a = 1\na = 2\n", "f:2:6: not valid TOML: cannot overwrite a value"),
        ("x = [1\n", "f:2:1: not valid TOML: unclosed array"),
        ('x = "a', "f:1:7: not valid TOML: unterminated string"),
    ],
)
def test_an_error_of_toml_names_file_line_and_column(content: str, place: str) -> None:
    with pytest.raises(ConfigError) as error:
        Source.parse(content, "f")
    assert str(error.value) == place


def test_a_file_that_is_not_text_is_refused_at_its_first_wrong_byte(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_bytes(b'a = 1\nb = "\xff"\n')
    with pytest.raises(ConfigError) as error:
        Source.read(path)
    assert str(error.value) == f"{path}:2:6: not UTF-8 text"


@pytest.mark.parametrize("content", [TEXT, TEXT.replace("\n", "\r\n")], ids=["lf", "crlf"])
@pytest.mark.parametrize("mark", ["", "\ufeff"], ids=["plain", "byte-order mark"])
def test_a_file_reads_the_same_whichever_editor_saved_it(
    tmp_path: Path, content: str, mark: str
) -> None:
    path = tmp_path / "c.toml"
    path.write_bytes((mark + content).encode())
    found, usual = Source.read(path), Source.parse(TEXT, "f")
    assert (found.data, found.lines) == (usual.data, usual.lines)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_utf_16_file_gets_a_specific_error(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "c.toml"
    path.write_bytes(TEXT.encode(encoding))
    with pytest.raises(ConfigError, match="the file is UTF-16; save it as UTF-8"):
        Source.read(path)


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as error:
        Source.read(tmp_path / "c.toml")
    assert str(error.value) == f"file not found: {tmp_path / 'c.toml'}"


def test_directory_is_rejected_as_a_configuration_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as error:
        Source.read(tmp_path)
    assert str(error.value) == f"{tmp_path}: cannot be read: Is a directory"
