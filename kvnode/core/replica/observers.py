"""The interface through which other components follow the changes to a node's records."""

from __future__ import annotations

from typing import Protocol

from kvnode.core.keys import Partition, StorageKey


class RecordObserver(Protocol):
    """Learns of every change to a record, whether by a client, a hint, a repair or a cleanup.

    The calls come during the turn that makes the change, so the change is not durable yet. An
    observer must do little work, and must not change records.
    """

    key_mark: bytes
    """Only keys that contain these bytes are reported, so that other writes cost no call."""

    def on_commit(self, key: StorageKey, old: bytes | None, new: bytes | None) -> None:
        """Handle the replacement of an encoded record. None stands for no record."""

    def on_discarded(self, key: StorageKey) -> None:
        """Handle the removal of a record that is damaged, or that the node no longer replicates."""

    def on_cleared(self, partition: Partition) -> None:
        """Handle the removal of all records of a partition."""
