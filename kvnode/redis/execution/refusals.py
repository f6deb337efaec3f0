"""The Redis commands that kvnode does not serve, each with the reason that its error gives.

Every command and subcommand of Redis 7.2 is either here or in the command table, and never in both.
A command is refused, instead of being accepted without effect, if a client could mistake its reply
for a guarantee.
"""

from __future__ import annotations

from typing import Final


def _subcommands(command: str, names: str) -> str:
    return " ".join(f"{command}|{name}" for name in names.split())


REFUSED: Final[dict[str, str]] = {
    "kvnode's streams have no consumer groups; use XREAD, or a list with BLMOVE": (
        "XACK XAUTOCLAIM XCLAIM XGROUP XPENDING XREADGROUP"
    ),
    "kvnode's streams keep no statistics; use XLEN, XRANGE and XREVRANGE": "XINFO XSETID",
    "kvnode has no geospatial indexes": (
        "GEOADD GEODIST GEOHASH GEOPOS GEORADIUS GEORADIUSBYMEMBER GEORADIUSBYMEMBER_RO "
        "GEORADIUS_RO GEOSEARCH GEOSEARCHSTORE"
    ),
    "kvnode has no operations on bits": (
        "BITCOUNT BITFIELD BITFIELD_RO BITOP BITPOS GETBIT SETBIT"
    ),
    "kvnode does not sort on the server; read the items and sort them": "SORT SORT_RO",
    "kvnode does not compare strings; read both with MGET": "LCS",
    "kvnode has no functions or modules; use EVAL": "FCALL FCALL_RO FUNCTION MODULE",
    "kvnode has no debugger for scripts": "SCRIPT|DEBUG",
    "kvnode has no replication offset to wait for; a write is acknowledged once w replicas have "
    "it": "WAIT WAITAOF",
    "kvnode has no snapshot or append-only file to write; use `kvnode backup`": (
        "BGREWRITEAOF BGSAVE LASTSAVE SAVE"
    ),
    "kvnode does not use Redis's serialization format; use `kvnode export` and `kvnode import`": (
        "DUMP MIGRATE RESTORE RESTORE-ASKING"
    ),
    "kvnode cannot move data between keyspaces atomically": "MOVE SWAPDB",
    "kvnode has no primaries and replicas in Redis's sense; every node accepts writes": (
        "FAILOVER PSYNC REPLCONF REPLICAOF SLAVEOF SYNC "
        + _subcommands("CLUSTER", "FAILOVER REPLICAS REPLICATE SLAVES")
        + " "
        + _subcommands(
            "SENTINEL",
            "CONFIG DEBUG FAILOVER FLUSHCONFIG INFO-CACHE IS-MASTER-DOWN-BY-ADDR MONITOR "
            "PENDING-SCRIPTS REMOVE RESET SET SIMULATE-FAILURE",
        )
    ),
    "kvnode does not store keys by slot": _subcommands(
        "CLUSTER",
        "ADDSLOTS ADDSLOTSRANGE COUNTKEYSINSLOT DELSLOTS DELSLOTSRANGE FLUSHSLOTS GETKEYSINSLOT "
        "SETSLOT",
    ),
    "the cluster is inspected and changed with the `kvnode` command": (
        "SHUTDOWN "
        + _subcommands(
            "CLUSTER",
            "BUMPEPOCH COUNT-FAILURE-REPORTS FORGET LINKS MEET MYSHARDID RESET SAVECONFIG "
            "SET-CONFIG-EPOCH",
        )
    ),
    "kvnode's settings are in cluster.toml": "CONFIG|REWRITE",
    "users and rights are managed with `kvnode user`": _subcommands(
        "ACL", "CAT DELUSER DRYRUN GENPASS GETUSER LIST LOAD LOG SAVE SETUSER USERS"
    ),
    "a node does not see the writes that other nodes take, so it cannot invalidate a client's "
    "cache": _subcommands("CLIENT", "CACHING TRACKING TRACKINGINFO"),
    "pausing one node's clients would not stop writes through the other nodes": _subcommands(
        "CLIENT", "PAUSE UNPAUSE"
    ),
    "kvnode answers every command, because any write can fail": "CLIENT|REPLY",
    "kvnode reports its activity through its metrics, traces and web UI": (
        "CONFIG|RESETSTAT MONITOR "
        + _subcommands("LATENCY", "DOCTOR GRAPH HISTOGRAM HISTORY RESET")
    ),
    "it concerns Redis's internals, which kvnode does not have": (
        "DEBUG LOLWUT OBJECT PFDEBUG PFSELFTEST "
        + _subcommands("MEMORY", "DOCTOR MALLOC-STATS PURGE STATS")
    ),
}
"""The names of commands, by the reason why they are refused. "ACL|LOG" names a subcommand, and a
name such as "FUNCTION" covers all its subcommands.
"""

_REASONS: Final = {name.encode(): why for why, names in REFUSED.items() for name in names.split()}


def reason_for(name: bytes) -> str:
    """Return why a command is refused, or "" if Redis has no such command either."""
    return _REASONS.get(name, "")
