"""The `kvnode` command with some constants replaced, for thresholds that are too costly to reach.

`KVNODE_TEST_CONSTANTS` holds a JSON object such as `{"kvnode.core.constants.RUNS_MAX": 2}`. Other
modules copy the constants of kvnode.core.constants when they are imported, so those are set first.
"""

from __future__ import annotations

import importlib
import json
import os
import sys

PROGRAM = (sys.executable, "-m", "tests.support.processes.lowered_node", "serve")
VARIABLE = "KVNODE_TEST_CONSTANTS"
BOUNDS = "kvnode.core.constants"


def replace_constants() -> None:
    """Replace the constants that the environment names, if any."""
    constants = json.loads(os.environ.get(VARIABLE, "{}"))
    for path in sorted(constants, key=lambda path: not path.startswith(BOUNDS)):
        module_name, _, name = path.rpartition(".")
        module = importlib.import_module(module_name)
        if not hasattr(module, name):
            raise SystemExit(f"there is no constant {path}")
        setattr(module, name, constants[path])


def main() -> int:
    """Replace the constants, then run the command."""
    replace_constants()
    status: int = importlib.import_module("kvnode.cli.main").main(sys.argv[1:])
    return status


if __name__ == "__main__":
    sys.exit(main())
