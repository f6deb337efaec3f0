"""Finds out how much more memory the node can use before the kernel would kill it.

In a container or a systemd unit, the limit of a cgroup is usually reached long before the machine's
memory runs out. The limits of the cgroup's ancestors apply too, such as that of a Kubernetes pod.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class _CgroupFiles(NamedTuple):
    """The names that one version of cgroups uses."""

    limit: str
    usage: str
    page_cache: tuple[str, str]
    """The entries of memory.stat that count as usage, but which the kernel can reclaim."""


_V1 = _CgroupFiles(
    "memory.limit_in_bytes", "memory.usage_in_bytes", ("total_active_file", "total_inactive_file")
)
_V2 = _CgroupFiles("memory.max", "memory.current", ("active_file", "inactive_file"))


def free_memory_bytes(proc: Path = Path("/proc")) -> int:
    """Return the memory that both the machine and the node's cgroups have left, or 0 if unknown."""
    try:
        free = 1_024 * int((proc / "meminfo").read_text().partition("MemAvailable:")[2].split()[0])
    except (OSError, ValueError, IndexError):
        return 0
    with suppress(OSError, ValueError):  # The system has no cgroups.
        for directory, files in _cgroups(proc):
            with suppress(OSError, ValueError):  # This cgroup has no limit.
                free = min(free, _free_in(directory, files))
    return max(1, free)


def _free_in(directory: Path, files: _CgroupFiles) -> int:
    limit = int((directory / files.limit).read_text())
    usage = int((directory / files.usage).read_text())
    stat = dict(line.split() for line in (directory / "memory.stat").read_text().splitlines())
    return limit - usage + sum(int(stat.get(name, 0)) for name in files.page_cache)


def _cgroups(proc: Path) -> Iterator[tuple[Path, _CgroupFiles]]:
    """Yield the directories of the process's memory cgroup and of its visible ancestors."""
    paths: dict[str, Path] = {}
    for line in (proc / "self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        paths |= dict.fromkeys(controllers.split(","), Path(path))
    for line in (proc / "self/mountinfo").read_text().splitlines():
        mount, _, filesystem = line.partition(" - ")
        kind, *_, options = filesystem.split()
        if kind == "cgroup2":
            own, files = paths.get(""), _V2
        elif kind == "cgroup" and "memory" in options.split(","):
            own, files = paths.get("memory"), _V1
        else:
            continue
        # A container may have only its own part of the hierarchy mounted.
        root, mount_point = mount.split()[3:5]
        if own is not None and own.is_relative_to(root):
            below = own.relative_to(root)
            yield from ((mount_point / each, files) for each in (below, *below.parents))
