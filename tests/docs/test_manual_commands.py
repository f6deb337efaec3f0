"""Checks the commands and configuration examples of the manual that need no running cluster."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from kvnode.cli import arguments
from kvnode.cli.commands import COMMANDS
from kvnode.cli.main import main
from kvnode.runtime.settings import config
from tests.support.examples import examples

DOCS = Path(__file__).resolve().parents[2] / "docs"


def only_example(page: str, language: str) -> str:
    (found,) = (e for e in examples((DOCS / page).read_text("utf-8")) if e.language == language)
    return found.text


def commands(text: str) -> list[list[str]]:
    """Return the arguments of each `kvnode` command in fenced or indented shell code."""
    code = [each.text for each in examples(text) if each.language == "sh"]
    code += re.findall(r"^    (kvnode .*)$", text, re.MULTILINE)
    lines = "\n".join(code).splitlines()
    return [arguments_of(line) for line in lines if line.startswith("kvnode ")]


def arguments_of(line: str) -> list[str]:
    """Return the arguments of a line's first command. Variables and arithmetic expand to 1."""
    words = shlex.split(re.sub(r"\$\(\(.*?\)\)|\$[a-z_]+", "1", line), comments=True)
    return words[1 : words.index("||") if "||" in words else None]


@pytest.mark.parametrize(
    "page",
    [
        str(page.relative_to(DOCS))
        for page in sorted(DOCS.rglob("*.md"))
        if page.parent.name != "reference" and commands(page.read_text("utf-8"))
    ],
)
def test_commands_are_valid_exactly_as_written(page):
    """The cluster tests shorten or skip some of these commands, so each is also parsed here."""
    for words in commands((DOCS / page).read_text("utf-8")):
        length = 1 if words[0] in COMMANDS else 2  # as in `kvnode user add`
        name = " ".join(words[:length])
        arguments.parse(name, COMMANDS[name], words[length:])


@pytest.mark.slow
def test_commands_for_issuing_certificates_create_the_stated_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cluster.toml").write_text('node = [{ id = "n1", address = "127.0.0.1:7001" }]\n')
    page = (DOCS / "operate/certificates.md").read_text("utf-8")
    section = page.partition("\n## Issuing\n")[2].partition("\n## ")[0]
    for words in commands(section.replace("10.0.0.6", "127.0.0.1")):
        assert main(words) == 0, words
    issued = {file.stem for file in (tmp_path / "certs").glob("*.crt")}
    assert issued == {"ca", "n1", "admin", "ada", "n6"}


def test_example_for_larger_machines_puts_every_replica_on_a_different_machine():
    topology = config.initial_topology(
        config.parse(only_example("operate/capacity.md", "toml")), bytes(16), host_racks=True
    )
    for partition in range(topology.partitions):
        machines = {each.address.partition(":")[0] for each in topology.owners(partition, 3)}
        assert len(machines) == 3, partition
