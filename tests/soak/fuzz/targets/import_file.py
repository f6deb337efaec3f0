"""Files for `kvnode import`: JSON and tables, in any encoding.

Input: a byte that chooses the command's options, then the file.
"""

from __future__ import annotations

import io
from datetime import UTC

from kvnode.cli.errors import CommandError
from kvnode.cli.exports import json_lines
from kvnode.cli.exports.importing import rows_of
from kvnode.cli.exports.options import Notes, Options

_OPTIONS = (
    Options(),
    Options(key="id", time_zone=UTC, use_expiry=True),
    Options(key="id", value="name", separator="\t", no_quotes=True),
    Options(encoding="cp1252", ignore_expiry=True),
    Options(use_expiry=True, last_wins=True),
    Options(key="id", number=["n"], boolean=["b"], header_line=2),
)


def seeds():
    return [
        b'\0{"key": "a", "value": "b", "expires": "2100-01-02T03:04:05.678Z"}\n',
        b'\x04[{"key_base64": "AA==", "value": {"a": [1.5e3, null]}, "collection": "c", "ttl": 5}]',
        b'\x04key,value,expires,ttl\r\na,"b ""c""",4102444800,\r\n\'=x,y,,never\r\n',
        b"\0" + "sep=;\nkey;value_base64\na;YQ==\n".encode("utf-16"),
        b'\x01{"id": 7, "name": "\\ud83d\\ude00", "expires": "2100-01-02 03:04"}',
        b'\x01{"id": {"$oid": "ab"}, "at": [{"$date": {"$numberLong": "-1"}}]}',
        b"\x05a,b,c\nid,n,b\n1,+.5e3,t\n2,,\n",
        b"\x01title\n\nid|name\n1|x\n(1 row)\n",
        b'\x02id\tname\n1\t"x\n',
        b"\x03key,value\n\xe9,\x80\n",
    ]


def _rows(file, options):
    return list(rows_of(io.BytesIO(file), options, Notes()))


def check(data):
    try:
        rows = _rows(data[1:], _OPTIONS[sum(data[:1]) % len(_OPTIONS)])
    except CommandError:
        return
    exported = "".join(map(json_lines.encode_row, rows)).encode()
    assert [row[:4] for row in _rows(exported, Options(last_wins=True))] == [
        row[:4] for row in rows
    ]
