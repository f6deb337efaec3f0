"""The snapshots in a backup directory: listing them, choosing one and removing old ones.

A directory can hold the backups of several clusters, typically of one that was lost and of its
replacement. The replacement's backups must neither displace nor hide the old ones, so snapshots are
counted and chosen per cluster unless the user asks otherwise.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from kvnode.cli import terminal
from kvnode.cli.backup.folder import BackupFolder, Snapshot
from kvnode.cli.errors import FAILED, CommandError, describe_error

LATEST = "latest"


def show(folder: BackupFolder, keyspaces: Sequence[str], *, as_json: bool) -> int:
    """Print the snapshots that hold these keyspaces, the oldest first; return the exit status."""
    with folder.being_read():
        snapshots, unreadable = _load_all(folder)
        _note_leftovers(folder)
    snapshots = [each for each in snapshots if _holds(each, keyspaces)]
    if as_json:
        listed = [
            {
                "snapshot": each.name,
                "cluster": each.cluster,
                "cluster_id": each.cluster_id,
                "ended": each.ended,
                "keyspaces": {space.name: space.keys for space in each.keyspaces},
                "may_lack_writes": each.may_lack_writes,
            }
            for each in snapshots
        ]
        print(json.dumps(listed, indent=2))
    else:
        rows = [
            [each.name, each.cluster, _short_id(each), f"{each.keys:,}", ", ".join(_names(each))]
            for each in snapshots
        ]
        terminal.table(("snapshot", "cluster", "id", "keys", "keyspaces"), rows, right="keys")
        for each in snapshots:
            warn_if_incomplete(each)
    for error in unreadable.values():
        print(f"kvnode: {error}", file=sys.stderr)
    return FAILED if unreadable else 0


def _note_leftovers(folder: BackupFolder) -> None:
    # The caller reports unreadable snapshots, and a running backup may rename a file meanwhile.
    with suppress(CommandError, OSError):
        if size := sum(each.stat().st_size for each in folder.leftovers()):
            note = f"{terminal.size(size)} belong to no finished backup"
            print(f"note: {note}; the next backup frees that space", file=sys.stderr)


def warn_if_incomplete(snapshot: Snapshot) -> None:
    """Print a warning if a snapshot may lack acknowledged writes."""
    if snapshot.may_lack_writes:
        why = (
            "because it was taken before the replicas had caught up, during a flush, "
            "after disk damage, or while a typed key was being replaced"
        )
        print(f"kvnode: warning: {snapshot.name} may lack writes, {why}", file=sys.stderr)


def choose(
    folder: BackupFolder, name: str | None, keyspaces: Sequence[str], cluster_id: str | None
) -> Snapshot:
    """Return the snapshot to restore.

    Args:
        folder: The backups.
        name: The name of a snapshot. None or "latest": the latest one that holds `keyspaces`.
        keyspaces: The keyspaces that the user named.
        cluster_id: The start of the id of the cluster whose snapshots are meant.

    Raises:
        CommandError: There is no such snapshot, or it is not clear which one is meant.
    """
    if name and name != LATEST:
        snapshot = folder.load(name)
        if not snapshot.cluster_id.startswith(cluster_id or ""):
            raise CommandError(
                f"{name} is a backup of cluster {_short_id(snapshot)}, not {cluster_id}"
            )
        return snapshot
    snapshots, unreadable = _load_all(folder)
    snapshots = [each for each in snapshots if each.cluster_id.startswith(cluster_id or "")]
    # If no backup has the requested keyspaces, fall back to all backups, so that the caller's error
    # can list the keyspaces of the latest one.
    candidates = [each for each in snapshots if _holds(each, keyspaces)] or snapshots
    # Skip clusters whose backups are all empty: such a cluster is the new, still empty replacement
    # of the one to restore.
    with_data = {each.cluster_id for each in candidates if _keys(each, keyspaces)}
    eligible = [each for each in candidates if each.cluster_id in with_data] or candidates
    if unreadable and (not eligible or max(unreadable) > eligible[-1].name):
        error = unreadable[max(unreadable)]
        raise type(error)(f"{error}; choose another one with --snapshot")
    if not eligible:
        of_cluster = f" of cluster {cluster_id}" if cluster_id else ""
        raise CommandError(f"{folder.path} holds no backup{of_cluster}")
    if len(with_data) > 1:
        latest = {each.cluster_id: each for each in eligible}.values()
        choices = " or ".join(
            f"--from-cluster {_short_id(each)} ({each.name}, {terminal.count(each.keys, 'key')})"
            for each in latest
        )
        raise CommandError(f"{folder.path} holds backups of several clusters: pass {choices}")
    chosen = eligible[-1]
    if chosen is not candidates[-1]:
        print(
            f"ignoring {candidates[-1].name}, an empty backup of another cluster", file=sys.stderr
        )
    own = (each for each in eligible if each.cluster_id == chosen.cluster_id)
    others = {name for each in own for name in _names(each)} - {*_names(chosen)}
    if others and not keyspaces:
        text = f"not restored, because only earlier backups hold them: {', '.join(sorted(others))}"
        print(f"these keyspaces are {text}; --keyspace NAME restores one", file=sys.stderr)
    return chosen


def prune(
    folder: BackupFolder, cluster_id: str, keep: int, *, all_clusters: bool, taken: str = ""
) -> bool:
    """Keep the latest snapshots of each keyspace, remove the others, and report the result.

    Empty snapshots never displace this cluster's last one in which a keyspace has keys. Likewise,
    snapshots that may lack writes never displace its last complete one.

    Args:
        folder: The backups, open for writing.
        cluster_id: The cluster that is being backed up.
        keep: The number of snapshots to keep of each keyspace.
        all_clusters: Whether the snapshots of other clusters are included.
        taken: The snapshot that was just taken, if any. It stays even if the clock was set back.

    Returns:
        Whether a snapshot was removed.
    """
    snapshots, _ = _load_all(folder)
    snapshots.sort(key=lambda each: (each.name == taken, each.name), reverse=True)
    counted = [each for each in snapshots if all_clusters or each.cluster_id == cluster_id]
    kept, obsolete = Counter[str](), set[str]()
    with_keys, complete = set[str](), set[str]()
    for snapshot in counted:
        filled = {space.name for space in snapshot.keyspaces if space.keys}
        last_of = filled - (with_keys if snapshot.may_lack_writes else complete)
        if all(kept[name] >= keep for name in _names(snapshot)):
            if last_of and snapshot.cluster_id == cluster_id:
                flaw = "may lack writes" if last_of & with_keys else "have no keys"
                why = f"later backups {flaw} of keyspace {', '.join(sorted(last_of))}"
                print(f"kept {snapshot.name}, because {why}", file=sys.stderr)
            else:
                obsolete.add(snapshot.name)
        with_keys |= filled
        if not snapshot.may_lack_writes:
            complete |= filled
        kept.update(_names(snapshot))
    if not folder.remove(obsolete):
        print("removed nothing, because another command is reading the backups", file=sys.stderr)
        return False
    free_space(folder)
    if obsolete:
        print(f"removed {terminal.count(len(obsolete), 'older backup')}")
    if others := len(snapshots) - len(counted):
        left = terminal.count(others, "backup")
        print(
            f"kept {left} of other clusters; --all-clusters makes --keep apply to them too",
            file=sys.stderr,
        )
    return bool(obsolete)


def free_space(folder: BackupFolder) -> None:
    """Remove the files that no snapshot uses. A backup can do without that, so only warn."""
    try:
        folder.remove_leftovers()
    except (CommandError, OSError) as error:
        why, _ = describe_error(error)
        print(f"{why}; no space is freed until that file is repaired or removed", file=sys.stderr)


def _load_all(folder: BackupFolder) -> tuple[list[Snapshot], dict[str, CommandError]]:
    """Load all backups, oldest first. Also return the error of each unreadable one, by name."""
    snapshots, unreadable = [], {}
    for name in folder.names():
        try:
            snapshots.append(folder.load(name))
        except CommandError as error:
            unreadable[name] = error
    return snapshots, unreadable


def _names(snapshot: Snapshot) -> list[str]:
    return [space.name for space in snapshot.keyspaces]


def _holds(snapshot: Snapshot, keyspaces: Sequence[str]) -> bool:
    return {*keyspaces} <= {*_names(snapshot)}


def _keys(snapshot: Snapshot, keyspaces: Sequence[str]) -> int:
    return sum(each.keys for each in snapshot.keyspaces if not keyspaces or each.name in keyspaces)


def _short_id(snapshot: Snapshot) -> str:
    return snapshot.cluster_id[:8]
