"""Every setting of cluster.toml that is not in effect is reported, with a command if one exists."""

from __future__ import annotations

import shlex

import pytest

from kvnode.cli.arguments import parse
from kvnode.cli.commands import COMMANDS
from kvnode.runtime.settings import config
from kvnode.runtime.settings.ignored import ignored_settings
from kvnode.runtime.settings.keys import KEYSPACE
from kvproto.text.change_syntax import read_changes

PLAIN = "".join(f'[[node]]\nid = "n{n}"\naddress = "h{n}:1"\n' for n in (1, 2, 3))
REGIONS = "[region.eu]\nreplicas = 2\n[region.us]\n" + "".join(
    f'[[node]]\nid = "n{n}"\naddress = "h{n}:1"\nregion = "{region}"\n'
    for n, region in enumerate(("eu", "eu", "eu", "us"), 1)
)
EDITS = {
    "n": ("1", "--n 1"),
    "r": ("3", "--r 3"),
    "w": ("3", "--w 3"),
    "consistency": ('"each"', "--consistency each"),
    "home": ('"us"', "--home us"),
    "sloppy": ("false", "--strict"),
    "resolve": ('"newest"', "--resolve newest"),
    "ttl": ("60", "--ttl 60"),
    "durability": ('"periodic"', "--durability periodic"),
    "isolate_commands": ("false", "--no-isolate-commands"),
    "feed": ("60", "--feed 60"),
    "notify_keyspace_events": ('"K"', "--notify-keyspace-events K"),
    "max_bytes": ("5000000", "--max-bytes 5000000"),
    "evict": ('"lru"', "--evict lru"),
}


def commands(running, edited):
    topology = config.initial_topology(config.parse(running), b"c" * 16)
    return [each.command for each in ignored_settings(config.parse(edited), topology)]


@pytest.mark.parametrize("text", [PLAIN, REGIONS])
def test_an_unedited_or_generated_file_gives_no_warning(text):
    topology = config.initial_topology(config.parse(text), b"c" * 16)
    assert commands(text, text) == []
    assert commands(text, config.render(config.settings_now(topology))) == []


@pytest.mark.parametrize("key", [setting.key for setting in KEYSPACE])
def test_every_keyspace_setting_is_reported_with_a_valid_command(key):
    running = REGIONS if key in ("consistency", "home") else PLAIN
    value, flag = EDITS[key]
    edited = f"{running}[keyspace.default]\n{key} = {value}\n"
    assert f"keyspace alter default {flag}" in commands(running, edited)
    assert commands(edited, running)  # The removal of the line is an edit too.
    for command in commands(running, edited) + commands(edited, running):
        parse("keyspace alter", COMMANDS["keyspace alter"], shlex.split(command)[2:])


def test_a_new_keyspace_is_reported_and_an_unlisted_one_is_not():
    more = PLAIN + '[keyspace."my carts"]\nttl = 5\n'
    assert commands(PLAIN, more) == ["keyspace create 'my carts' --ttl 5"]
    assert commands(more, PLAIN) == []


def test_edits_of_nodes_are_reported():
    edited = PLAIN.replace("h1:1", "h9:1") + 'rack = "b"\nweight = 2\n'
    found = commands(PLAIN, edited + '[[node]]\nid = "n4"\naddress = "h4:1"\nrack = "c"\n')
    assert found == [
        "set n1 --address h9:1", "set n3 --rack b", "set n3 --weight 2", "add n4 h4:1 --rack c",
    ]  # fmt: skip
    assert all(read_changes(shlex.split(command)) for command in found)


@pytest.mark.parametrize(
    "edited",
    [
        '[cluster]\nname = "other"\n' + REGIONS,
        "[cluster]\npartitions = 8\n" + REGIONS,
        REGIONS.replace("replicas = 2", "replicas = 3"),
        REGIONS.replace("[region.us]", "[region.us]\nreplicas = 1").replace('"eu"', '"us"', 1),
    ],
)
def test_a_setting_that_no_command_changes_is_reported_without_one(edited):
    assert commands(REGIONS, edited) == [""]


def test_an_open_region_agrees_with_any_region():
    assert commands(REGIONS, REGIONS.replace('"eu"', '"*"', 1)) == []
