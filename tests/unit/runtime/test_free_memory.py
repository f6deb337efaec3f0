"""The free memory of a node on a machine, in a systemd unit and in a container."""

import pytest

from kvnode.runtime.free_memory import free_memory_bytes

MACHINE = 512 * 1_024


def write(directory, files):
    directory.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (directory / name).write_text(f"{content}\n")


@pytest.fixture
def proc(tmp_path):
    write(tmp_path, {"meminfo": "MemTotal: 900 kB\nMemFree: 1 kB\nMemAvailable:  512 kB"})
    return tmp_path


def test_without_cgroups_the_machines_memory_counts(proc):
    assert free_memory_bytes(proc) == MACHINE
    assert free_memory_bytes(proc / "none") == 0


@pytest.mark.parametrize(
    ("pod", "own", "free"),
    [
        ("max", "max", MACHINE),
        ("max", 1_000, 400),
        (900, "max", 300),
        (900, 1_000, 300),
        (600, 600, 1),
    ],
)
def test_the_tightest_v2_limit_counts_and_the_page_cache_is_free(proc, pod, own, free):
    mounts = f"1 2 0:3 / {proc}/fs rw shared:4 - cgroup2 cgroup2 rw"
    write(proc / "self", {"cgroup": "0::/pod/node", "mountinfo": mounts})
    usage = {"memory.current": 900, "memory.stat": "anon 600\nactive_file 100\ninactive_file 200"}
    write(proc / "fs/pod", {"memory.max": pod, **usage})
    write(proc / "fs/pod/node", {"memory.max": own, **usage})
    assert free_memory_bytes(proc) == free


@pytest.mark.parametrize(("root", "directory"), [("/", "fs/docker/a"), ("/docker/a", "fs")])
@pytest.mark.parametrize(("limit", "free"), [(1_000, 400), (2**63 - 4_096, MACHINE)])
def test_a_v1_limit_counts_on_a_host_and_in_a_container(proc, root, directory, limit, free):
    mounts = f"1 2 0:3 {root} {proc}/fs rw - cgroup cgroup rw,memory"
    write(proc / "self", {"cgroup": "4:memory:/docker/a\n0::/", "mountinfo": mounts})
    write(proc / directory, {"memory.limit_in_bytes": limit, "memory.usage_in_bytes": 900})
    write(proc / directory, {"memory.stat": "total_active_file 100\ntotal_inactive_file 200"})
    assert free_memory_bytes(proc) == free
