"""The scripts of `kvnode completion` work in real shells."""

from __future__ import annotations

import shutil
import subprocess

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("typed", "completed"),
    [
        ("dem", "demo"),
        ("keyspace cr", "create"),
        ("get --expl", "--explain"),
        ("rm --keys", "--keyspace"),
        ("add --wei", "--weight"),
        ("serve --log j", "json"),
        ("config --check cl", "cluster.toml"),
        ("import cl", "cluster.toml"),
    ],
)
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
def test_zsh_registers_the_completion_function(run, tmp_path):
    (tmp_path / "script").write_text(run("completion", "zsh")[1])
    typed = 'autoload compinit; compinit -uD; eval "$(<script)"; '
    typed += "$precmd_functions; echo $_comps[kvnode]"  # A prompt would run the hook.
    assert subprocess.check_output(["zsh", "-fc", typed], cwd=tmp_path) == b"_shtab_kvnode\n"


def test_an_unknown_shell_is_wrong_usage(run):
    assert run("completion", "cmd")[:2] == (2, "")
