"""Functions that storage tests run in a child process. Each prints its observations as JSON."""

from __future__ import annotations

import json
import os
import shutil
import signal
from pathlib import Path

import rocksdict

from kvnode.core.base.batch import Family
from kvnode.storage.data_directory import DataDirectory, DataDirectoryError
from kvnode.storage.engine import open_engine, open_read_only
from kvnode.storage.port import StorageError
from kvnode.storage.rocks import Tuning
from tests.support.processes import syncfault
from tests.support.stores import put, set_byte


def meet_failing_sync(path: str) -> None:
    """Write and flush once, then keep writing and flushing while every sync fails."""
    engine = open_engine(Path(path))
    put(engine, (b"before", b"1"))
    engine.flush()
    syncfault.fail_syncs_of_this_thread()
    put(engine, (b"during", b"1"))
    seen = []
    for attempt in (engine.flush, engine.flush, lambda: put(engine, (b"after", b"1"))):
        try:
            seen.append(f"reached {attempt()}")
        except StorageError as error:
            seen.append(f"{type(error).__name__}: {error}")
    found = engine.multi_get(Family.RECORDS, [b"before", b"during"])
    durable, fenced = engine.durable, engine.fenced
    engine.close(clean=False)
    print(json.dumps([seen, [value is not None for value in found], durable, fenced]))


def write_and_die(path: str, journal: str) -> None:
    """Write ten records, flush, write five more, and kill the process."""
    engine = open_engine(Path(path), sync_journal=Path(journal))
    for number in range(15):
        put(engine, (b"%02d" % number, b"v"))
        if number == 9:
            engine.flush()
    os.kill(os.getpid(), signal.SIGKILL)


def write_until_a_second_log_and_die(path: str, journal: str) -> None:
    """Write records, syncing only the first ten, until a second log starts. Then kill the
    process.
    """
    tuning = Tuning(write_buffer=128 << 10)
    engine = open_engine(Path(path), tuning=tuning, sync_journal=Path(journal))
    number = 0
    while len(list(Path(path).glob("*.log"))) < 2:
        put(engine, (b"%06d" % number, bytes(500)))
        number += 1
        if number == 10:
            engine.flush()
    os.kill(os.getpid(), signal.SIGKILL)


def write_without_log_and_die(path: str) -> None:
    """Write one record with the write-ahead log and one without it, and kill the process."""
    options = rocksdict.Options(raw_mode=True)
    store = rocksdict.Rdict(path, options)
    store.put(b"logged", b"1")
    unlogged = rocksdict.WriteOptions()
    unlogged.disable_wal(True)
    store.put(b"unlogged", b"1", unlogged)
    os.kill(os.getpid(), signal.SIGKILL)


def open_folder(path: str) -> None:
    """Open a data directory, and print "opened" or the error."""
    try:
        DataDirectory.open(Path(path), cluster_id="c", node_id="n1").close()
    except DataDirectoryError as error:
        print(json.dumps(str(error)))
    else:
        print(json.dumps("opened"))


def open_folder_unprivileged(path: str) -> None:
    """Run `open_folder` as the user nobody, because root can write anywhere."""
    if os.geteuid() == 0:
        os.setuid(65534)
    open_folder(path)


def hold_folder_and_die(path: str) -> None:
    """Open a data directory, and kill the process while it is open."""
    DataDirectory.open(Path(path), cluster_id="c", node_id="n1")
    os.kill(os.getpid(), signal.SIGKILL)


def open_spoilt(file: str, places: str) -> None:
    """For each (offset, byte) pair, corrupt a copy of the file and open its store.

    Print the damage that a read-only opening and a writable opening each report.
    """
    spoilt, reported = Path(file), []
    for at, value in json.loads(places):
        copy = spoilt.parent.with_name("spoilt")
        shutil.copytree(spoilt.parent, copy)
        set_byte(copy / spoilt.name, at, value)
        for opening in (open_read_only, open_engine):
            try:
                store = opening(copy)
            except StorageError as error:
                reported.append(str(error))
            else:
                reported.append(" ".join(store.damage))
                store.close(clean=False)
        shutil.rmtree(copy)
    print(json.dumps(reported))
