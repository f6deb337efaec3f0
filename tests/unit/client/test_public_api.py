"""The public API of kvclient: its names and its docstrings."""

import dataclasses
import inspect
import pickle
import re
import typing

import pytest

import kvclient

CLASSES = {name: getattr(kvclient, name) for name in kvclient.__all__}


def test_public_classes_are_shown_and_pickled_under_their_public_names():
    for name, cls in CLASSES.items():
        assert f"{cls.__module__}.{cls.__qualname__}" == f"kvclient.{name}"
        assert pickle.dumps(cls, protocol=0).startswith(f"ckvclient\n{name}\n".encode())


def test_annotations_of_public_classes_can_be_resolved():
    hints = {name: typing.get_type_hints(cls) for name, cls in CLASSES.items()}
    assert hints["Record"]["siblings"] == tuple[kvclient.Sibling, ...]
    assert "Mapping" in str(hints["Convergence"]["hints"])


# ---- Docstrings ----

HANDLE_NAMES = "Client|Remote|^(Async)?(Typed)?(Keyspace|Collection|Lease|Listing)$|^(Session|TLS)$"
HANDLES = [cls for name, cls in CLASSES.items() if re.search(HANDLE_NAMES, name)]
CANNOT_FAIL = {
    "as_text", "as_json", "stored", "decoded", "close", "of", "of_node", "export", "pause",
    "resume", "renew", "recall", "recall_all", "remember", "remember_all", "renounce", "read_ahead",
}  # fmt: skip
"""The methods that send no request and validate no argument, and so need no `Raises:` section."""


def section(docstring, title):
    """Return the lines of a docstring section that start an entry, or None without the section."""
    found = re.search(rf"^{title}:\n((?:    .+\n?)+)", docstring, re.MULTILINE)
    return found and re.findall(r"^    (\S.*)", found[1], re.MULTILINE)


def entry_names(docstring, title):
    return [entry.partition(":")[0].lstrip("*") for entry in section(docstring, title) or []]


def documentation_faults(function, docstring):
    signature, faults = inspect.signature(function), []
    if entry_names(docstring, "Args") != [name for name in signature.parameters if name != "self"]:
        faults.append("Args")
    if (signature.return_annotation not in (None, "None")) != bool(section(docstring, "Returns")):
        faults.append("Returns")
    errors = entry_names(docstring, "Raises")
    known = {*CLASSES, "TypeError", "ValueError", "RuntimeError", "KeyError", "IndexError"}
    known.add("ImportError")
    if not (errors or function.__name__ in CANNOT_FAIL) or not set(errors) <= known:
        faults.append("Raises")
    return faults


def test_missing_or_wrong_docstring_sections_are_detected():
    def get(key, r) -> bytes: ...

    wrong = "Read.\n\nArgs:\n    key: The key.\n\nRaises:\n    NoSuchError: Never.\n"
    assert documentation_faults(get, wrong) == ["Args", "Returns", "Raises"]


@pytest.mark.parametrize("cls", HANDLES, ids=lambda cls: cls.__name__)
def test_every_public_method_documents_its_arguments_result_and_errors(cls):
    faults = {
        name: documentation_faults(method, inspect.getdoc(method) or "")
        for name, method in inspect.getmembers(cls, inspect.isroutine)
        if not name.startswith("_") and method.__module__ != "collections.abc"
    }
    assert faults
    assert {name: found for name, found in faults.items() if found} == {}


@pytest.mark.parametrize(
    "cls", [kvclient.Client, kvclient.AsyncClient, kvclient.Session, kvclient.TLS]
)
def test_constructors_document_their_arguments_and_errors(cls):
    assert documentation_faults(cls.__init__, inspect.getdoc(cls)) == []


def test_result_classes_and_bounds_document_every_field():
    undocumented = {
        f"{name}.{field.name}"
        for name, cls in CLASSES.items()
        if dataclasses.is_dataclass(cls)
        for field in dataclasses.fields(cls)
        if field.init and field.name not in entry_names(inspect.getdoc(cls), "Attributes")
    }
    assert undocumented == set()
