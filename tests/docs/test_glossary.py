"""The glossary and the names in the code use the same words."""

from __future__ import annotations

import ast
import re

import pytest

from tests.support.programs import ROOT

pytestmark = pytest.mark.skipif(
    not (ROOT / "docs").exists(), reason="the documentation is not here"
)


def glossary() -> list[str]:
    """Return the words of the glossary's terms. Only terms are indented by exactly three spaces."""
    pages = (ROOT / "docs/concepts/glossary.rst", ROOT / "docs/internal-terms.rst")
    text = "".join(page.read_text(encoding="utf-8") for page in pages)
    terms = re.findall(r"^   (\w[\w -]*)$", text, re.MULTILINE)
    return [word.lower() for term in terms for word in re.split("[ -]", term)]


def words_of(name: str) -> set[str]:
    """Split an identifier into words: ``LockInfo`` and ``lock_info`` both give lock and info."""
    return {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+", name)}


def names_of(tree: ast.AST) -> set[str]:
    """Return the names of all classes, functions, attributes and arguments."""
    found = set()
    for node in ast.walk(tree):
        if isinstance(node, (ast.ClassDef, ast.FunctionDef)):
            found.add(node.name)
        elif isinstance(node, ast.Attribute):
            found.add(node.attr)
        elif isinstance(node, ast.arg):
            found.add(node.arg)
    return found


def test_every_glossary_word_appears_in_an_identifier() -> None:
    words = set()
    for file in (ROOT / "fencedlock").rglob("*.py"):
        for name in names_of(ast.parse(file.read_text(encoding="utf-8"))):
            words |= words_of(name)
    for file in (ROOT / "fencedlock").rglob("*.lua"):
        for name in re.findall(
            r"^ *local (?:function )?([\w, ]+)", file.read_text(encoding="utf-8"), re.MULTILINE
        ):
            words |= words_of(name)
    assert glossary()
    assert [word for word in glossary() if word not in words] == []


def test_core_class_names_use_only_glossary_or_plain_words() -> None:
    plain = {
        "blockable",
        "bound",
        "detail",
        "diagnosis",
        "feature",
        "expiring",
        "settings",
        "lock",
        "info",
        "state",
        "event",
        "busy",
        "waiting",
        "gone",
        "renewed",
        "released",
        "not",
        "ours",
        "waker",
        "thread",
        "loop",
        "calls",
        "signal",
        "send",
        "sleep",
        "pause",
        "keep",
        "log",
        "membership",
        "update",
        "call",
        "password",
        "newer",
        "format",
        "error",
    }
    """Words in the names of responses, steps and helpers that have their ordinary meaning."""
    found = set()
    for file in (ROOT / "fencedlock" / "_core").glob("*.py"):
        for node in ast.parse(file.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.ClassDef):
                found |= words_of(node.name)
    assert found - plain - set(glossary()) == set()
