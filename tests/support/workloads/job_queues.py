"""Runs the job queues of docs/redis/recipes.md against a cluster, each in a process of its own."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.examples import examples, file_name, with_ports
from tests.support.processes.nodes import Nodes, environment

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs/redis/recipes.md"
_RUN_EXAMPLE = (
    "import pathlib, sys; from tests.support.examples import run_python; "
    "run_python(sys.stdin.read(), {}, pathlib.Path('example'))"
)


class Programs:
    """A directory with the page's Python files, which name the addresses of `nodes`."""

    def __init__(self, nodes: Nodes, folder: Path) -> None:
        self.folder, self.commands = folder, {}
        self._environment = environment()  # The programs find their own modules in `folder`.
        first_port = int(nodes.local.addresses[0].rpartition(":")[2])
        page = PAGE.read_text("utf-8").split("\n## Job queues\n")[1]
        for example in examples(page):
            if example.language == "sh":
                words = shlex.split(example.text)
                self.commands[words[0]] = words[1:]
                continue
            name = file_name(page, example)
            assert name, f"this example has no file name:\n{example.text}"
            (folder / name).write_text(with_ports(example.text, first_port), "utf-8")

    def text(self, name: str) -> str:
        return (self.folder / name).read_text("utf-8")

    @contextmanager
    def worker(
        self, program: str, *more: str, log: str = "worker.log"
    ) -> Iterator[subprocess.Popen]:
        """Run the page's command for a program. A failure shows the end of the worker's log."""
        module = {"celery": "celery", "rq": "rq.cli"}[program]
        with (self.folder / log).open("a") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", module, *self.commands[program], *more],
                cwd=self.folder, env=self._environment, stdin=subprocess.DEVNULL, stdout=output,
                stderr=output, start_new_session=True,
            )  # fmt: skip
        try:
            yield process
        except Exception as failure:
            failure.add_note(self.text(log)[-6_000:])
            raise
        finally:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def run(self, code: str, timeout_s: float = 280) -> None:
        """Run code in the directory, and check the values that its comments state."""
        done = subprocess.run(
            [sys.executable, "-c", _RUN_EXAMPLE], input=code, cwd=self.folder,
            env=self._environment, capture_output=True, text=True, timeout=timeout_s, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr[-6_000:]
