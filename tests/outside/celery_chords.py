"""Runs chords with another version of Celery than the locked one, on three new nodes on loopback.

Celery is installed from PyPI in a temporary directory. The run fails unless each task runs once.
"""

from __future__ import annotations

import argparse
import subprocess
import tempfile
import venv
from contextlib import closing
from pathlib import Path

from tests.support.measurements import report_measurements
from tests.support.processes.nodes import NO_SUSPICION, Nodes
from tests.support.workloads.spread_workers import check_celery_chords

_CHORDS = 30


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.outside.celery_chords", description=__doc__)
    parser.add_argument("version", nargs="?", default="5.5.3")
    version = parser.parse_args().version
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        venv.create(folder / "venv", with_pip=True, symlinks=True)
        python = str(folder / "venv/bin/python")
        subprocess.run(
            [python, "-m", "pip", "install", "-q", f"celery[redis]=={version}"], check=True
        )
        # Each task must run exactly once, and Celery repeats a command that a stall has failed.
        with closing(Nodes(folder / "cluster", 3, settings=NO_SUSPICION)) as nodes:
            nodes.start()
            nodes.wait_linked()
            check_celery_chords(nodes.local.addresses, folder, _CHORDS, python)
    report_measurements(f"Celery {version}", chords_whose_tasks_all_ran_once=_CHORDS)


if __name__ == "__main__":
    main()
