"""A session store on small disks: keys expire as fast as they are written, and nodes are killed.

CI runs a short version. `python -m tests.soak "session store"` writes a thousand keys a second for
ten minutes.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.measurements import report_measurements
from tests.support.processes.disks import on_small_disks, used_mib
from tests.support.processes.nodes import Nodes, until
from tests.support.scale import lasting, scaled, soak_bound
from tests.support.seeds import derive, run_seed
from tests.support.workloads.sessions import Sessions

pytestmark = pytest.mark.slow

Cluster = Callable[..., Nodes]

_DISK_MIB = scaled(96, soak=512)
_SKEW_S = scaled(1, soak=60)
_INTERVAL_S = scaled(1, soak=10)
_TTL_S = scaled(1, soak=30)
_RATE = scaled(150, soak=1_000)
_KILL_EVERY_S, _DEAD_S = scaled(7, soak=60), scaled(1, soak=5)
_SETTINGS = f"""
[limits]
max_skew_ms = {1_000 * _SKEW_S}
exchange_interval_ms = {1_000 * _INTERVAL_S}
"""


def memory_mb(nodes: Nodes, name: str) -> float:
    pid = nodes.local.pids()[name]
    if pid is None:
        return 0.0
    pages = Path(f"/proc/{pid}/statm").read_text("ascii").split()[1]
    return int(pages) * os.sysconf("SC_PAGESIZE") / 1e6


def figures(nodes: Nodes) -> dict[str, float]:
    """Return the highest disk usage, memory and record count of any node."""
    return {
        "disk": max(used_mib(nodes.node(name).folder) for name in nodes.ids),
        "memory": max(memory_mb(nodes, name) for name in nodes.ids),
        "records": max(nodes.metric(name, "records") for name in nodes.ids),
    }


@pytest.mark.long
@pytest.mark.root
@pytest.mark.timeout(1_800)
def test_expired_keys_are_removed_as_fast_as_new_ones_are_written(cluster: Cluster) -> None:
    nodes = cluster(5, start=False, settings=_SETTINGS)
    load = Sessions(_RATE, _TTL_S, seed=derive(run_seed(), "sessions"))

    def look(second: int) -> dict[str, float]:
        number, since = divmod(second, _KILL_EVERY_S)
        name = nodes.ids[number % len(nodes.ids)]
        if since == _KILL_EVERY_S // 2:
            nodes.kill(name)
        elif since == _KILL_EVERY_S // 2 + _DEAD_S:
            nodes.start(name)
        return figures(nodes)

    with on_small_disks(nodes, _DISK_MIB):
        nodes.start()
        nodes.wait_linked()
        asyncio.run(load.run(nodes.seeds, lasting(14, soak_s=600), look))
        kept_s = _TTL_S + _SKEW_S + 3 * _INTERVAL_S + _DEAD_S
        report_measurements(
            "session store",
            puts=len(load.took_ms),
            failed=len(load.failed),
            p99_ms=[round(load.p99_ms(at / 4, (at + 1) / 4)) for at in range(4)],
            **{
                f"{figure}_at_most": [
                    round(load.most(figure, at / 4, (at + 1) / 4)) for at in range(4)
                ]
                for figure in ("disk", "memory", "records")
            },
        )
        assert load.failed == []
        soak_bound("records", load.most("records", 0.75, 1), at_most=2 * _RATE * kept_s)
        for figure in ("disk", "memory"):
            late, earlier = load.most(figure, 0.75, 1), load.most(figure, 0.25, 0.75)
            soak_bound(f"{figure} in the last quarter", late, at_most=1.2 * earlier)
        late, earlier = load.p99_ms(0.75, 1), load.p99_ms(0.25, 0.5)
        soak_bound("p99 in the last quarter, in ms", late, at_most=2 * earlier)
        # All records are removed although there are no more writes.
        until(lambda: figures(nodes)["records"] == 0, within_s=3 * kept_s + 20, what="dropping all")
