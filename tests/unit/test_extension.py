"""The C extension runs on every supported Python, whichever version's headers it was built with."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import hatch_build
from tests.support.processes.nodes import environment

ROOT = Path(__file__).resolve().parents[2]
HEADERS = Path(sysconfig.get_path("include"))
needs_compiler = pytest.mark.skipif(
    shutil.which("cc") is None or not (HEADERS / "Python.h").exists(),
    reason="no C compiler or no Python.h here",
)

SAFE_NAMES = """
    PyBool_FromLong PyBytes_AsString PyBytes_AsStringAndSize PyBytes_FromStringAndSize PyCFunction
    PyDict_Check PyDict_New PyDict_Next PyDict_SetItem PyDict_Size PyErr_Occurred PyErr_SetString
    PyEval_RestoreThread PyEval_SaveThread PyExc_TypeError PyInit__fast_record
    PyList_Append PyList_AsTuple
    PyList_Check PyList_GetItem PyList_New PyList_Size PyLong_AsSize_t PyLong_AsUnsignedLong
    PyLong_AsUnsignedLongLong PyLong_FromUnsignedLongLong PyMODINIT_FUNC PyMethodDef PyModuleDef
    PyModuleDef_HEAD_INIT PyModule_Create PyObject PyObject_IsTrue PyThreadState PyTuple_GetItem
    Py_BuildValue Py_DecRef Py_IncRef Py_LIMITED_API Py_None Py_ssize_t Python
"""
"""Names of the C API that mean the same in all headers from 3.11 on. Before you add one, compare
its expansion by `cc -E` with the headers of each version.
"""

LATER_HEADER = f"""
#include "{HEADERS}/Python.h"
#undef Py_RETURN_NONE
#define Py_RETURN_NONE return Py_None /* since 3.12 */
#undef Py_BuildValue /* since 3.13 */
PyAPI_FUNC(PyObject *) Py_BuildValue(const char *, ...);
"""

EXERCISE = """
import sys
import _fast_record

def decline():
    for _ in range(1000):
        _fast_record.visible_value(b"k", b"", 8), _fast_record.digest(b"k", b"", 8),
        _fast_record.filter_slice(0, b"", 0)
        _fast_record.accept_write(b"k", None, b"", 1, 8), _fast_record.sign_context(b"", b"k", b"")
        _fast_record.open_context(b"", b"k", b"", 8), _fast_record.is_valid(b"k", b"", 8)
        _fast_record.apply_put(b"k", None, {}, b"", 1, 0, False, b"v", 1, 1, 1, 8)

def references():
    return sys.getrefcount(None), sys.getrefcount(False)

decline()
before = references()
decline()
assert references() == before, (before, references())

record, *_ = _fast_record.apply_put(b"k", None, {}, bytes(16), 5, 0, False, b"v", 2, 3, 1, 8)
vector = (2).to_bytes(8, "little") + (3).to_bytes(8, "little")
assert _fast_record.visible_value(b"k", record, 8)[:5] == (b"v", 5, 0, False, vector)
signed = _fast_record.sign_context(b"s", b"k", vector)
assert _fast_record.open_context(b"s", b"k", signed, 8) == {2: 3}
assert _fast_record.accept_write(b"k", None, record, 2, 8)[1:4] == (2, 3, 5)
assert _fast_record.filter_slice([(bytes(8), record)], b"", False)[0] == [(bytes(8), record)]
"""


def other_headers() -> list[Path]:
    """Return the headers of the other supported Pythons that the system or pyenv has."""
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    prefixes = [Path("/usr"), Path("/usr/local"), *sorted(pyenv.glob("versions/*"))]
    found = {
        file.parent.name: file.parent
        for prefix in prefixes
        for file in prefix.glob("include/python3.1[1-9]/Python.h")
    }
    return [path for name, path in found.items() if name != HEADERS.name]


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """Return a directory that has a copy of the C source."""
    (tmp_path / hatch_build.SOURCE).parent.mkdir(parents=True)
    shutil.copy(ROOT / hatch_build.SOURCE, tmp_path / hatch_build.SOURCE)
    return tmp_path


def build_and_exercise(tree: Path, headers: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sysconfig, "get_path", lambda _: str(headers))
        made = hatch_build.compiled(tree)
    assert made is not None
    command = [sys.executable, "-c", EXERCISE]
    done = subprocess.run(command, cwd=made.parent, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_c_source_uses_only_api_names_that_are_stable_across_versions():
    code = re.sub(r"/\*.*?\*/", "", (ROOT / hatch_build.SOURCE).read_text(), flags=re.DOTALL)
    assert set(re.findall(r"\b_?P[yY]\w+", code)) - set(SAFE_NAMES.split()) == set()
    assert [text for text in re.findall(r'"[^"\n]*"', code) if "#" in text] == []


@pytest.mark.slow
@needs_compiler
def test_the_extension_works_when_built_with_the_macros_of_later_versions(tree, monkeypatch):
    (tree / "Python.h").write_text(LATER_HEADER)
    build_and_exercise(tree, tree, monkeypatch)


@pytest.mark.slow
@needs_compiler
@pytest.mark.parametrize("headers", other_headers(), ids=lambda path: path.name)
def test_the_extension_works_when_built_for_another_python(headers, tree, monkeypatch):
    build_and_exercise(tree, headers, monkeypatch)


def test_a_build_without_a_compiler_warns_or_fails_as_requested(tree, monkeypatch, capsys):
    monkeypatch.setenv("CC", "no-such-compiler")
    monkeypatch.delenv("KVNODE_REQUIRE_EXTENSION", raising=False)
    assert hatch_build.compiled(tree) is None
    assert "no-such-compiler" in capsys.readouterr().err
    monkeypatch.setenv("KVNODE_REQUIRE_EXTENSION", "1")
    with pytest.raises(hatch_build.NotCompiledError, match="no-such-compiler"):
        hatch_build.compiled(tree)


@pytest.mark.slow
def test_build_info_reports_a_missing_extension():
    program = """
import sys
sys.modules["kvnode.core.versions._fast_record"] = None
from kvnode.runtime.admin.process import Build
print(next(Build().collect()).samples[0].labels["with_c_extension"])
"""
    printed = subprocess.check_output([sys.executable, "-c", program], env=environment(), text=True)
    assert printed == "false\n"
