"""The manual has each page and heading to which an error message or the doctor sends the user."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.pages import DOCS
from tests.support.programs import ROOT

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")

MENTION = re.compile(r"\b(guide|documentation|docs|the manual)\b", re.IGNORECASE)
HEADING = re.compile(r"'(?P<heading>[^']+)' in fencedlock's (?P<page>\w+) (?P<folder>\w+) guide")
SETTING = re.compile(r"see (?P<setting>\w+)= in the documentation")
FENCE_TOPIC = re.compile(
    r"For (?P<topic>[\w ]+), see the (?P<page>\w+) page of the fencedlock documentation"
)


def strings_of_python(source: str) -> Iterator[str]:
    """Yield the strings that are not docstrings. The parser has joined adjacent literals."""
    nodes = list(ast.walk(ast.parse(source)))
    skipped = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if node not in skipped and isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def strings_of_script(source: str) -> Iterator[str]:
    """Yield the lines of SQL or Lua without their comments, and with continued strings joined."""
    code = re.sub(r"--.*", "", source)
    yield from re.sub(r"'\s*\n\s*'", "", code).replace("''", "'").splitlines()


@pytest.fixture(scope="module")
def messages() -> list[str]:
    """The library's messages that mention the manual."""
    readers = {".py": strings_of_python, ".sql": strings_of_script, ".lua": strings_of_script}
    return [
        text
        for file in sorted((ROOT / "fencedlock").rglob("*"))
        if file.suffix in readers
        for text in readers[file.suffix](file.read_text("utf-8"))
        if MENTION.search(text)
    ]


def references(form: re.Pattern[str], messages: list[str]) -> list[re.Match[str]]:
    found = [reference for message in messages for reference in form.finditer(message)]
    assert found, "no message has this form any more, so delete the form and its test"
    return found


def headings_of(page: Path) -> list[str]:
    return re.findall(r"(?m)^(\S.*)\n[=~^-]{3,}$", page.read_text("utf-8"))


def test_each_quoted_heading_is_on_the_named_page(messages: list[str]) -> None:
    for reference in references(HEADING, messages):
        page = DOCS / reference["folder"] / f"{reference['page'].lower()}.rst"
        assert reference["heading"] in headings_of(page), reference.string


def test_each_named_setting_is_on_the_settings_page(messages: list[str]) -> None:
    page = (DOCS / "reference" / "settings.rst").read_text("utf-8")
    for reference in references(SETTING, messages):
        assert f"``{reference['setting']}``" in page, reference.string


def test_each_named_topic_is_on_the_page_of_its_fence(messages: list[str]) -> None:
    for reference in references(FENCE_TOPIC, messages):
        page = (DOCS / "fencing" / f"{reference['page'].lower()}.rst").read_text("utf-8")
        assert reference["topic"] in " ".join(page.lower().split()), reference.string


def test_each_mention_of_the_manual_has_a_form_that_is_checked(messages: list[str]) -> None:
    for message in messages:
        rest = message
        for form in (HEADING, SETTING, FENCE_TOPIC):
            rest = form.sub("", rest)
        assert not MENTION.search(rest), message
