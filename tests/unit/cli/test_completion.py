"""The scripts of `kvnode completion` work in real shells."""

from __future__ import annotations

import re
import shutil
import subprocess

import pytest

pytestmark = pytest.mark.slow


COMPLETIONS = [
    ("dem", "demo"),
    ("keyspace cr", "create"),
    ("get --expl", "--explain"),
    ("rm --keys", "--keyspace"),
    ("add --wei", "--weight"),
    ("serve --log j", "json"),
    ("config --check cl", "cluster.toml"),
    ("import cl", "cluster.toml"),
    ("put k --tt", "--ttl"),
    ("keyspace create x --resolve s", "siblings"),
    ("keyspace alter x --durability p", "periodic"),
    ("kill n1 --signal TE", "TERM"),
]
TYPE_INTO_ZSH = r"""
    zmodload zsh/zpty
    zpty shell TERM=dumb zsh -f
    zpty -w shell 'source ./setup'
    zpty -r shell output '*ready>*'
    for typed; do
        zpty -wn shell "kvnode $typed"$'\t\C-t'
        zpty -r shell output '*<<*>>*'
        print -r -- $output
    done
    zpty -d shell
"""
ZSH_SETUP = """
    autoload compinit; compinit -uD; eval "$(<script)"
    show() { print -r "<<$BUFFER>>"; BUFFER= }
    zle -N show; bindkey -e; bindkey '^T' show; PS1='ready>'
"""


@pytest.mark.parametrize(("typed", "completed"), COMPLETIONS)
def test_bash_completes_commands_options_choices_and_files(typed, completed, run, tmp_path):
    (tmp_path / "cluster.toml").touch()
    script = f"""{run("completion", "bash")[1]}
        COMP_WORDS=(kvnode {typed}); COMP_CWORD={len(typed.split())}
        COMP_LINE="kvnode {typed}"; COMP_POINT=${{#COMP_LINE}}
        _shtab_kvnode; echo "${{COMPREPLY[@]}}"
    """
    printed = subprocess.check_output(["bash"], input=script, text=True, cwd=tmp_path)
    assert printed.split() == [completed]


@pytest.mark.skipif(not shutil.which("zsh"), reason="zsh is not installed")
def test_zsh_completes_commands_options_choices_and_paths(run, tmp_path):
    (tmp_path / "script").write_text(run("completion", "zsh")[1])
    (tmp_path / "setup").write_text(ZSH_SETUP)
    (tmp_path / "cluster.toml").touch()
    (tmp_path / "nodes").mkdir()
    expected = dict(COMPLETIONS) | {"up --data cl": "cl", "up --data no": "nodes/"}
    command = ["zsh", "-fc", TYPE_INTO_ZSH, "zsh", *expected]
    printed = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=40)
    assert re.findall(r"(\S+) ?>>", printed) == list(expected.values())


def test_an_unknown_shell_is_wrong_usage(run):
    assert run("completion", "cmd")[:2] == (2, "")
