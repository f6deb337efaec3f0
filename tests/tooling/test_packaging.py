"""The wheel of `pip install .` has all three packages, their type markers and the protocol
files.
"""

from __future__ import annotations

import importlib.util
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = {"kvnode": "kvnode", "kvclient": "client/kvclient", "kvproto": "proto/kvproto"}


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> frozenset[str]:
    """Build the wheel and return the names of its files."""
    out = tmp_path_factory.mktemp("wheel")
    build = f"from hatchling.build import build_wheel; print(build_wheel({str(out)!r}))"
    done = subprocess.run(
        [sys.executable, "-c", build], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    with zipfile.ZipFile(out / done.stdout.strip()) as wheel:
        return frozenset(wheel.namelist())


@pytest.mark.parametrize("package", PACKAGES)
def test_every_file_of_a_package_is_in_the_wheel(package: str, packed: frozenset[str]) -> None:
    source = ROOT / PACKAGES[package]
    files = [path for path in source.rglob("*") if path.is_file() and path.suffix != ".pyc"]
    assert files
    assert {f"{package}/{path.relative_to(source).as_posix()}" for path in files} <= packed


@pytest.mark.parametrize("package", PACKAGES)
def test_every_package_is_typed(package: str, packed: frozenset[str]) -> None:
    assert f"{package}/py.typed" in packed


def test_the_wheel_has_the_proto_files_and_the_token_test_vectors(packed: frozenset[str]) -> None:
    assert "kvproto/token_vectors.json" in packed
    assert any(name.startswith("kvproto/") and name.endswith(".proto") for name in packed)


def test_nothing_but_the_packages_is_installed(packed: frozenset[str]) -> None:
    tops = {name.partition("/")[0] for name in packed}
    assert {top for top in tops if not top.endswith(".dist-info")} == {*PACKAGES, "kvclient_pytest"}


@pytest.mark.parametrize("project", ["pyproject.toml", "client/pyproject.toml"])
def test_a_distribution_allows_every_later_python(project: str) -> None:
    """Poetry refuses to lock a project with `python = "^3.11"` otherwise."""
    allowed = SpecifierSet(
        tomllib.loads((ROOT / project).read_text())["project"]["requires-python"]
    )
    assert all(f"3.{minor}" in allowed for minor in range(11, 100))
    assert "4.0" in allowed


def test_the_c_extension_is_compiled_or_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = importlib.util.spec_from_file_location("hatch_build", ROOT / "hatch_build.py")
    assert found is not None
    assert found.loader is not None
    hook = importlib.util.module_from_spec(found)
    found.loader.exec_module(hook)
    source = tmp_path / hook.SOURCE
    source.parent.mkdir(parents=True)
    source.write_bytes((ROOT / hook.SOURCE).read_bytes())
    made = hook.compiled(tmp_path)
    assert made is None or made.exists()
    monkeypatch.setenv("CC", "no-compiler-of-this-name")
    assert hook.compiled(tmp_path) is None
    assert [*source.parent.iterdir()] == [source]  # The outdated binary was removed.
