"""`kvnode serve` and `kvnode config --key`."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

import pytest

from kvnode.lifecycle import serve as runtime
from kvnode.lifecycle.cluster_key import load
from kvnode.lifecycle.serve import ServeOptions
from kvnode.runtime.settings.config import default_config, render
from tests.unit.cli.builders import Run


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch) -> list[ServeOptions]:
    seen: list[ServeOptions] = []

    def run(options: ServeOptions) -> int:
        seen.append(options)
        return 0

    def leave(status: int) -> NoReturn:
        sys.exit(status)

    monkeypatch.setattr(runtime, "run", run)
    monkeypatch.setattr(os, "_exit", leave)
    return seen


def test_every_flag_reaches_the_node(run: Run, served: list[ServeOptions]) -> None:
    words = (
        "--node n1 --config c.toml --data d --listen 0.0.0.0:7 --peer n2=h:1 --insecure --restored"
    )
    assert run("serve", *words.split()) == (0, "", "")
    assert served == [
        ServeOptions(
            node="n1",
            config=Path("c.toml"),
            data=Path("d"),
            home=Path(".kvnode"),
            listen="0.0.0.0:7",
            peers={"n2": "h:1"},
            insecure=True,
            restored=True,
        )
    ]


def test_the_data_directory_comes_from_the_option_then_cluster_toml_then_the_default(
    tmp_path: Path,
) -> None:
    options = ServeOptions(node="n2", config=tmp_path / "cluster.toml", home=Path("home"))
    one, two = default_config(2).nodes
    settings = replace(default_config(2), nodes=(one, replace(two, data="disk/2")))
    assert runtime._folder_of(options, settings) == tmp_path / "disk/2"
    assert runtime._folder_of(replace(options, node="n1"), settings) == Path("home/n1")
    assert runtime._folder_of(replace(options, data=Path("d")), settings) == Path("d")


def test_config_key_creates_a_key_and_never_overwrites_it(run: Run, tmp_path: Path) -> None:
    status, out, _ = run("config", "--key", tmp_path)
    assert (status, out.startswith(f"created {tmp_path}/cluster.key, ")) == (0, True)
    assert "all nodes must be up at the cluster's first start" in out
    made = load(tmp_path)
    status, _, output = run("config", "--key", tmp_path)
    assert (status, "already exists" in output) == (1, True)
    assert load(tmp_path) == made


def test_a_key_is_made_for_the_nodes_that_cluster_toml_names(run: Run, tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").write_text(render(default_config(2)))
    status, out, _ = run("config", "--key", tmp_path)
    assert (status, out.count("\n")) == (0, 1)
    assert load(tmp_path).nodes == ("n1", "n2")


def test_serve_defaults_to_the_local_cluster_directory(
    run: Run, served: list[ServeOptions]
) -> None:
    run("serve", "--node", "n1", "--config", "c.toml")
    assert (served[0].data, served[0].home) == (None, Path(".kvnode"))
    assert (served[0].listen, served[0].peers, served[0].insecure) == (None, {}, False)
