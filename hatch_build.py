"""Compiles the optional C extension when a wheel is built.

Every function of the extension also exists in Python, so
a build that cannot compile it prints a warning and continues. With KVNODE_REQUIRE_EXTENSION=1 the
build fails instead. Tests: tests/tooling/test_packaging.py, tests/unit/test_extension.py.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SOURCE = Path("kvnode/core/versions/_fast_record.c")
_SHARED = {"linux": ["-shared"], "darwin": ["-bundle", "-undefined", "dynamic_lookup"]}
_REQUIRE = "KVNODE_REQUIRE_EXTENSION"
NEWEST = (3, 14)
"""The newest Python for which rocksdict has wheels. pip would only say that it finds none."""
_TOO_NEW = f"""\
The kvnode server needs Python 3.11 to 3.{NEWEST[1]}, because its storage engine, rocksdict, has no
build for Python {sys.version_info[0]}.{sys.version_info[1]}. In kvnode's source directory, this \
installs the server with a Python of its own:

    pip install uv && uv tool install --python 3.{NEWEST[1]} .

An application needs only the client, which runs on this Python: pip install ./client"""


class NotCompiledError(Exception):
    """The extension could not be compiled. The message gives the reason."""


def compile_extension(root: Path, headers: Path) -> Path:
    """Compile the extension below `root` for every Python from 3.11 on, and return its file.

    Raises:
        NotCompiledError: The platform is not supported, a tool is missing or the compiler failed.
    """
    source = root / SOURCE
    made = source.with_suffix(".abi3.so")
    made.unlink(missing_ok=True)  # it may have been built from an older source
    if sys.platform not in _SHARED or sys.byteorder != "little":
        raise NotCompiledError("it supports only little-endian Linux and macOS")
    name = os.environ.get("CC", "cc")
    compiler = shutil.which(name)
    if compiler is None:
        raise NotCompiledError(f"the compiler {name!r} was not found")
    if not (headers / "Python.h").exists():
        raise NotCompiledError(f"{headers / 'Python.h'} is missing")
    # A function outside the stable ABI is not declared, and calling one must not compile.
    flags = ["-O2", "-fPIC", "-Werror=implicit-function-declaration", *_SHARED[sys.platform]]
    fresh = made.with_name(f"{made.name}.{os.getpid()}")
    command = [compiler, *flags, f"-I{headers}", str(source), "-o", str(fresh)]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        fresh.unlink(missing_ok=True)
        raise NotCompiledError(f"{name} failed:\n{done.stderr}")
    return fresh.replace(made)  # atomic, in case another build runs concurrently


def compiled(root: Path) -> Path | None:
    """Compile the extension with this Python's headers. Return None if it is left out.

    Raises:
        NotCompiledError: It cannot be compiled, and the environment requires it.
    """
    try:
        return compile_extension(root, Path(sysconfig.get_path("include")))
    except NotCompiledError as error:
        if os.environ.get(_REQUIRE, "") not in ("", "0"):
            error.add_note(f"{_REQUIRE} is set, so kvnode is not built without its C extension.")
            raise
        sys.stderr.write(f"warning: kvnode is built without its C extension: {error}\n")
        return None


class CustomBuildHook(BuildHookInterface):  # type: ignore[type-arg]
    """The hook that hatchling calls before it builds a wheel or an editable install."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the compiled extension to the wheel, and give the wheel this platform's tag."""
        if self.target_name == "wheel" and sys.version_info[:2] > NEWEST:
            raise SystemExit(_TOO_NEW)
        if self.target_name == "wheel" and compiled(Path(self.root)) is not None:
            build_data["artifacts"].append("*.abi3.so")
            build_data["pure_python"] = False
            build_data["infer_tag"] = True
