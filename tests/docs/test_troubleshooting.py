"""Each message that the troubleshooting page quotes is a message of the package.

The page quotes with the role ``:samp:``, in which braces stand for a value.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import fencedlock
from tests.docs.pages import DOCS

PAGE = DOCS / "howto" / "troubleshooting.rst"

pytestmark = pytest.mark.skipif(not PAGE.exists(), reason="the documentation is not here")


def strings_in(node: ast.AST) -> Iterator[str]:
    """Yield the string literals except docstrings, with braces for the values of an f-string."""
    match node:
        case ast.Expr(ast.Constant()):
            return
        case ast.Constant(str(text)):
            yield text
        case ast.JoinedStr(parts):
            yield "".join(
                str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts
            )
    for child in ast.iter_child_nodes(node):
        yield from strings_in(child)


def test_each_quoted_message_is_in_the_code() -> None:
    strings = "\0".join(
        text
        for path in Path(fencedlock.__file__).parent.rglob("*.py")
        for text in strings_in(ast.parse(path.read_text("utf-8")))
    )
    quotes = re.findall(r":samp:`(.*?)`", " ".join(PAGE.read_text("utf-8").split()))
    assert quotes
    missing = [
        quote
        for quote in quotes
        if not re.search(r"\S+".join(map(re.escape, re.split(r"\{\w+\}", quote))), strings)
    ]
    assert missing == []
