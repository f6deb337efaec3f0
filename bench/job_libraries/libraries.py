"""The job libraries that are measured: their pinned versions and their workers' commands."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass

from bench.peers.processes import cache
from bench.target import BenchError

SETTINGS = ("kvnode", "kvnode-kill", "redis")


@dataclass(frozen=True, slots=True)
class Library:
    """A job library, with the newest redis-py that it allows."""

    name: str
    version: str
    redis_py: str
    worker: str
    """The arguments of `python -m` that start a worker. `{}` is the application's module."""
    has_backlog_script: bool = False
    """Whether one Lua script takes all jobs that are due."""
    has_failover: bool = True
    """Whether its application uses Sentinel mode. If not, it runs only on healthy stores."""
    share: float = 1.0
    """The share of the jobs that it runs, which keeps a slow library's run short."""
    undeclared: tuple[str, ...] = ()
    """The packages that it imports without declaring them."""

    @property
    def module(self) -> str:
        """The module of the library's application."""
        return f"bench.job_libraries.apps.{self.name}_app"

    def install(self) -> str:
        """Return the Python of the library's virtual environment, which is built on first use.

        Raises:
            BenchError: The installation failed.
        """
        pins = [f"{self.name}=={self.version}", f"redis=={self.redis_py}", *self.undeclared]
        folder = cache(f"{self.name}-{self.version}-{self.redis_py}-{sys.implementation.cache_tag}")
        python, marker = str(folder / "bin/python"), folder / "installed"
        if not marker.exists():
            for command in (
                [sys.executable, "-m", "venv", str(folder)],
                [python, "-m", "pip", "install", "--quiet", *pins],
            ):
                done = subprocess.run(command, capture_output=True, text=True, check=False)
                if done.returncode:
                    raise BenchError(f"could not install {self.name}: {done.stderr[-500:]}")
            marker.touch()
        return python


LIBRARIES = {
    each.name: each
    for each in (
        Library(
            "huey", "3.6.1", "8.2.1", "huey.bin.huey_consumer {}.huey", has_backlog_script=True
        ),
        Library("dramatiq", "2.2.1", "8.2.1", "dramatiq {}", has_backlog_script=True),
        Library("arq", "0.28.0", "5.3.1", "arq {}.settings"),
        Library(
            "saq", "0.26.4", "7.4.1", "saq {}.settings", has_backlog_script=True,
            undeclared=("typing-extensions",),
        ),
        Library(
            "celery", "5.7.0", "8.2.1", "celery -A {} worker", has_failover=False,
            undeclared=("packaging",),
        ),
        Library(
            "rq", "3.1.0", "8.2.1", "rq.cli worker -c {} --with-scheduler", has_failover=False,
            share=0.1,
        ),
    )
}  # fmt: skip
