"""The wheel of `pip install .` has all three packages, their type markers and the protocol
files.
"""

from __future__ import annotations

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
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("wheel")
    build = f"from hatchling.build import build_wheel; print(build_wheel({str(out)!r}))"
    done = subprocess.run(
        [sys.executable, "-c", build], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return out / done.stdout.strip()


@pytest.fixture(scope="module")
def packed(wheel: Path) -> frozenset[str]:
    """Return the names of the wheel's files."""
    with zipfile.ZipFile(wheel) as files:
        return frozenset(files.namelist())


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


def test_the_wheel_is_pure_python(wheel: Path, packed: frozenset[str]) -> None:
    assert wheel.name.endswith("-py3-none-any.whl")
    assert not [name for name in packed if name.endswith((".c", ".so"))]
