"""Builds validated scan requests."""

from __future__ import annotations

from typing import Any

from kvnode.core.messages.scans import ClientList
from kvproto import kv_pb2
from tests.support.core.list_pages import list_of
from tests.unit.runtime.builders import validator


def asked(**fields: Any) -> ClientList:
    return list_of(validator(), kv_pb2.ListRequest(**fields), 1_000)
