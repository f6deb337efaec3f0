"""The client works where the node is not installed: it needs only its own dependencies."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
NODE_ONLY = ("kvnode", "rocksdict", "uvloop", "rich", "prometheus_client", "sortedcontainers")
ALLOWED = ("google", "hpack", "mmh3", "kvclient", "kvproto")
"""The top-level packages that the client may load."""
GRPC_LOADS = ("grpc_health", "grpc_reflection", "grpc_tools")
"""`import grpc` imports these itself where they are installed; the client never names them."""

BLOCK = """
import importlib, pkgutil, sys, sysconfig

class Absent:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in {blocked!r}:
            raise ModuleNotFoundError(f"blocked: {{name}}", name=name)

sys.meta_path.insert(0, Absent())
begun_with = set(sys.modules)  # what .pth files of the environment load is not the client's doing
"""

# Import every module of the client, not only those that its __init__ loads. The exceptions are the
# pytest plugin, the Django backend and the format of `as_model`, which need other packages.
IMPORT_ALL = """
import kvclient
plugin = "kvclient.testing.fixture", "kvclient.testing._url_guard"
of_tables = "kvclient._api.tables.model_fields", "kvclient._api.tables.model_hooks"
of_models = "kvclient._calls.models", *of_tables
for found in pkgutil.walk_packages(kvclient.__path__, "kvclient."):
    if found.name not in (*plugin, "kvclient.django", *of_models):
        importlib.import_module(found.name)
"""

PRINT_FOREIGN = """
installed = sysconfig.get_path("platlib")
files = {name: getattr(module, "__file__", None) or "" for name, module in sys.modules.items()}
tops = {name.partition(".")[0] for name, file in files.items() if file.startswith(installed)}
tops -= {name.partition(".")[0] for name in begun_with}
print(*sorted(tops - set(%r)))
"""


def isolated(program: str) -> subprocess.CompletedProcess[str]:
    """Run `program` in a fresh interpreter that cannot import the node or its dependencies."""
    return subprocess.run(
        [sys.executable, "-c", BLOCK.format(blocked=NODE_ONLY) + program],
        cwd=ROOT / "client",
        env={"PYTHONPATH": f"{ROOT / 'client'}:{ROOT / 'proto'}"},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("name", NODE_ONLY)
def test_import_blocker_blocks_the_node_only_packages(name: str) -> None:
    done = isolated(f"import {name}")
    assert done.returncode == 1
    assert f"blocked: {name}" in done.stderr


def test_every_module_of_the_client_imports_without_the_node() -> None:
    done = isolated(IMPORT_ALL + "print(kvclient.Client, kvclient.AsyncClient)")
    assert done.returncode == 0, done.stderr


def test_client_loads_no_installed_package_beyond_its_dependencies() -> None:
    done = isolated(IMPORT_ALL + PRINT_FOREIGN % ((*ALLOWED, *GRPC_LOADS),))
    assert (done.stdout.strip(), done.returncode) == ("", 0), done.stderr


def test_import_of_an_undeclared_package_is_detected() -> None:
    done = isolated("import pluggy" + PRINT_FOREIGN % (ALLOWED,))
    assert "pluggy" in done.stdout.split()
