"""Runs the latest release's own tests of the client, the test kit and the CLI against today's code.

    python -m tests.released [PYTEST ARGUMENTS]

A test that fails shows a break. explained.toml lists those that released programs do not notice,
and those that the changelog announces.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.processes.releases import LATEST, ROOT, unpack

SUITES = (
    ("tests/property/test_merges.py", "tests/unit/cli", "tests/unit/client"),
    ("tests/cluster/api", "tests/cluster/cli"),
)
"""Each group has its own processes, because the kit would trip over the unit tests' fakes."""
SOURCE = ("kvnode", "client", "proto")
_HERE = Path(__file__).parent


def main(arguments):
    with tempfile.TemporaryDirectory(prefix="kvnode-released-") as directory:
        tree = unpack(LATEST, Path(directory), ".", *(f":!{each}" for each in SOURCE)).path
        for each in SOURCE:
            shutil.copytree(ROOT / each, tree / each)
        shutil.copy(_HERE / "plugin.py", tree / "explanations.py")
        shutil.copy(_HERE / "explained.toml", tree)
        suites = [()] if any(each.startswith("tests/") for each in arguments) else SUITES
        options = ("-p", "explanations", "-m", "not long", "--continue-on-collection-errors")
        command = (sys.executable, "-m", "pytest", *options, *arguments)
        return max([subprocess.call((*command, *suite), cwd=tree) for suite in suites])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
