"""Parsing arguments, and the messages for wrong usage."""

from __future__ import annotations

import importlib
import signal
from pathlib import Path

import pytest

from kvnode.cli.arguments import build_parser, command_line, parse
from kvnode.cli.commands import COMMANDS
from kvnode.cli.errors import UsageError


def refused(*words: str) -> str:
    count = 1 if words[0] in COMMANDS else 2
    name = " ".join(words[:count])
    with pytest.raises(UsageError) as caught:
        parse(name, COMMANDS[name], words[count:])
    assert caught.value.status == 2
    return str(caught.value)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("get k --explian", "unknown option --explian for get: did you mean '--explain'?"),
        ("get k -r 2", "unknown option -r for get: did you mean '--r'?"),
        (
            "get -key",
            "option -key for get; put -- before an argument that starts with a dash",
        ),
        ("put k --keyspce carts v", "option --keyspce for put: did you mean '--keyspace'?"),
        ("put k --foo", "unknown option --foo for put; put -- before an argument"),
        ("put k --explian", "unknown option --explian for put; put --"),
        ("get --keyspce", "did you mean '--keyspace'?; put -- before an argument"),
        ("up --nodes two", "--nodes: expected a whole number of nodes from 1 to 200, got 'two'"),
        ("up --nodes 0", "got '0'"),
        ("get k --r two", "--r: expected a whole number of replicas from 1 to 200, got 'two'"),
        ("get k --r -1", "got '-1'"),
        ("put k v --w 2147483648", "got '2147483648'"),
        ("put k v --ttl 0", "--ttl: expected a number of seconds above 0, got '0'"),
        ("put k v --ttl nan", "got 'nan'"),
        ("get k --timeout inf", "got 'inf'"),
        ("get k --seeds here", "--seeds: 'here': write it as host:port"),
        ("get k --seeds a:70000", "'a:70000': the port must be a whole number from 1 to 65535"),
        ("get k --seeds ::1:7001", 'in brackets: "[::1]:7001"'),
        ("kill n1 --signal KIL", "expected a signal such as KILL, got 'KIL': did you mean 'KILL'?"),
        ("serve --node a --config f --peer n2", "expected ID=HOST:PORT, got 'n2'"),
        ("serve --config f", "required: --node"),
        ("get", "required: K"),
        ("keyspace create", "required: NAME"),
        ("keyspace create c --ttl 1h", "--ttl: expected whole seconds, such as 3600 for an hour"),
        ("keyspace alter c --resolve sibling", "got 'sibling': did you mean 'siblings'?"),
        ("keyspace alter c --sloppy --strict", "--strict: not allowed with argument --sloppy"),
        ("keyspace create c --n 0", "--n: expected a whole number of replicas from 1 to 32"),
        ("put k v w", "unexpected 'w'"),
    ],
)
def test_wrong_usage_says_what_was_expected(words: str, expected: str) -> None:
    assert expected in refused(*words.split())


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_a_help_text(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as left:
        parse(name, COMMANDS[name], ["--help"])
    assert left.value.code == 0
    shown = capsys.readouterr().out
    assert f"usage: kvnode {name}" in shown
    assert COMMANDS[name].summary in shown


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_an_importable_handler(name: str) -> None:
    module, _, function = COMMANDS[name].handler.partition(":")
    assert callable(getattr(importlib.import_module(f"kvnode.cli.{module}"), function))


def test_a_command_without_positional_arguments_does_not_suggest_a_double_dash() -> None:
    assert refused("status", "--jsn") == "unknown option --jsn for status: did you mean '--json'?"
    assert refused("status", "--foo") == "unknown option --foo for status"


def test_a_suggested_command_line_is_quoted_and_omits_the_default_directory() -> None:
    assert command_line("up", Path("a b")) == "kvnode up --data 'a b'"
    assert command_line("up", Path(".kvnode")) == "kvnode up"


def test_flags_are_never_abbreviated() -> None:
    assert "unknown option --expl " in refused("get", "k", "--expl")


def test_arguments_after_a_double_dash_are_not_options() -> None:
    found = parse("put", COMMANDS["put"], ["--", "--key", "--value"])
    assert (found.key, found.value) == (b"--key", "--value")


def test_a_key_is_the_bytes_that_were_typed() -> None:
    assert parse("get", COMMANDS["get"], ["ü\udcff"]).key == "ü".encode() + b"\xff"


def test_a_signal_is_given_by_name_or_number() -> None:
    for word in ("kill", "SIGKILL", "9"):
        assert parse("kill", COMMANDS["kill"], ["n1", "--signal", word]).signal == signal.SIGKILL


def test_values_are_read_into_their_types() -> None:
    found = parse(
        "serve",
        COMMANDS["serve"],
        ["--node", "n1", "--config", "f", "--peer", "n2=[::1]:7", "--peer", "n3=h:8", "--insecure"],
    )
    assert found.peer == [("n2", "[::1]:7"), ("n3", "h:8")]
    assert found.config == Path("f")
    assert found.insecure
    assert parse("get", COMMANDS["get"], ["k", "--seeds", "a:1, b:2,"]).seeds == ("a:1", "b:2")


def test_help_shows_that_a_right_takes_at_most_one_prefix() -> None:
    shown = build_parser("user add", COMMANDS["user add"]).format_help()
    assert "--read [KEYSPACE [PREFIX]]" in shown
    assert "PREFIX ..." not in shown


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("put -- k --", {"key": b"k", "value": "--"}),
        ("put -- -- --", {"key": b"--", "value": "--"}),
        ("put k --if-value=-- -- v", {"if_value": "--", "value": "v"}),
        ("get -- --", {"key": b"--"}),
        ("keys -- --", {"prefix": b"--"}),
        ("range c --reverse -- -- --", {"start": b"--", "end": b"--"}),
        ("range c --limit 1 a b", {"start": b"a", "end": b"b"}),
        ("incr k --ttl 5 3", {"by": 3}),
        ("incr k --ttl 5", {"by": 1}),
        ("save -- a --", {"folder": Path("--")}),
        ("kill -- n1 --", {"ids": ["n1", "--"]}),
    ],
)
def test_positional_arguments_may_follow_options_and_may_be_two_dashes(words, expected):
    name, *rest = words.split()

    assert expected.items() <= vars(parse(name, COMMANDS[name], rest)).items()
