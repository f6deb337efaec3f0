#!/usr/bin/env python3
"""Generates the Python code for proto/kvproto/*.proto. With `--check`, only verifies that it is
current.

It generates the messages, the gRPC stubs and the type stubs for both. The output is reproducible
with the locked tool versions. A generated file whose .proto file is gone is removed, and
hand-written modules are never touched.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
GENERATED = ("*_pb2.py", "*_pb2.pyi", "*_pb2_grpc.py", "*_pb2_grpc.pyi")
_VERSION_CHECK = re.compile(
    r"^from google.protobuf import runtime_version .*\n"
    r"|^_runtime_version.ValidateProtobufRuntimeVersion\([^)]*\)\n",
    re.MULTILINE,
)
"""The lines by which generated code refuses a runtime that is older than its generator.

The client must run on its application's protobuf. The rest of the code is what protoc 29 generates
too, and tests/cluster/api/test_client_package.py runs it on the oldest supported runtime.
"""


def generate(source: Path, out: Path) -> None:
    """Generate code for the .proto files of `source`/kvproto into `out`/kvproto."""
    protos = sorted(str(path) for path in (source / "kvproto").glob("*.proto"))
    if not protos:
        return
    # Use the mypy-protobuf plugins next to the interpreter, regardless of PATH.
    plugins = Path(sys.executable).parent
    command = [
        *(sys.executable, "-m", "grpc_tools.protoc", f"--proto_path={source}"),
        *(f"--plugin=protoc-gen-mypy={plugins / 'protoc-gen-mypy'}",),
        *(f"--plugin=protoc-gen-mypy_grpc={plugins / 'protoc-gen-mypy_grpc'}",),
        *(f"--{kind}_out={out}" for kind in ("python", "grpc_python")),
        *(f"--{kind}_out=quiet:{out}" for kind in ("mypy", "mypy_grpc")),
        *protos,
    ]
    if subprocess.run(command, check=False).returncode != 0:
        sys.exit("protoc failed: see above")
    for path in (out / "kvproto").glob("*_pb2.py"):
        path.write_text(_VERSION_CHECK.sub("", path.read_text("utf-8")), "utf-8")


def contents(package: Path) -> dict[str, bytes]:
    """Return the generated files of `package` by name."""
    paths = sorted(path for pattern in GENERATED for path in package.glob(pattern))
    return {path.name: path.read_bytes() for path in paths}


def fresh_contents(source: Path) -> dict[str, bytes]:
    """Generate into a temporary directory, and return the files by name."""
    with tempfile.TemporaryDirectory() as scratch:
        generate(source, Path(scratch))
        return contents(Path(scratch) / "kvproto")


def stale(source: Path) -> list[str]:
    """Return the names of generated files that are missing, outdated or orphaned."""
    fresh, present = fresh_contents(source), contents(source / "kvproto")
    return sorted(
        name for name in fresh.keys() | present.keys() if fresh.get(name) != present.get(name)
    )


def renew(source: Path) -> None:
    """Update the generated files of `source`."""
    fresh = fresh_contents(source)
    for name in stale(source):
        path = source / "kvproto" / name
        if name in fresh:
            path.write_bytes(fresh[name])
        else:
            path.unlink()


def main(argv: list[str]) -> None:
    """Generate the code, or check it with `--check`."""
    if argv not in ([], ["--check"]):
        sys.exit("usage: proto/generate.py [--check]")
    if not argv:
        renew(HERE)
        return
    names = stale(HERE)
    if names:
        sys.exit(f"generated code is out of date: {', '.join(names)}; run: python3 dev.py proto")


if __name__ == "__main__":
    main(sys.argv[1:])
