"""Reads the code blocks of the documentation, and runs them as a reader who pastes them would.

- The Python blocks of a page are one program, in the order of the page. A page about
  several stores can instead be run one :class:`Section` at a time.
- A block whose ``:caption:`` is a file name is saved under that name before anything runs. In
  Markdown, a comment on the block's first line gives the name.
- The ``bash`` blocks run after the program, in the same folder, except for :data:`NOT_RUN`.
- A block with a ``:name:`` needs extra setup. A dedicated test runs the block by that name.

The URLs in :class:`Addresses` are replaced with those of the test's servers. Nothing else is
changed, and ``FENCEDLOCK_URL`` is not set, so each page has to configure its own client.
"""

import ast
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

from tests.support.programs import ROOT

DOCS = ROOT / "docs"
TIMEOUT_SECONDS = 120

NOT_RUN = re.compile(r"(sudo |apt |apk |brew |docker |git |kubectl |uv |python -m (pip|tox|venv) )")
"""Commands that install software or need a container engine."""

POSTGRESQL_URL = re.compile(r"(?P<scheme>postgresql(\+\w+)?)://localhost/shop")
"""The URL of a database that holds both the locks and the data of a page."""

_RST_BLOCK = re.compile(
    r"^(?P<indent> *)\.\. code-block:: (?P<language>\S+)\n"
    r"(?P<options>((?P=indent) +:.*\n)*)"
    r"(?P<code>(\n|(?P=indent) +.*\n)*)",
    re.MULTILINE,
)
_MARKDOWN_BLOCK = re.compile(r"^```(?P<language>\w+)\n(?P<code>.*?)^```", re.MULTILINE | re.DOTALL)


class Block(NamedTuple):
    """One code block of a page."""

    language: str
    code: str
    file: str = ""
    """The name of the file that the reader should save it as, if any."""
    name: str = ""
    """The name by which a dedicated test finds the block, if any."""


class Section(NamedTuple):
    """The introduction of a page, followed by the text under one of its main headings."""

    title: str
    text: str


class Addresses(NamedTuple):
    """The URLs of the test's servers, which replace the URLs in the pages."""

    embedded: str
    redis: str
    etcd: str
    postgresql: str = ""

    def put_into(self, code: str) -> str:
        code = re.sub(r"embedded://(?![\w/~.])", self.embedded, code)
        code = code.replace("redis://localhost:6379/0", self.redis)
        code = code.replace("etcd://localhost:2379", self.etcd)
        # The scheme stays, because SQLAlchemy's URLs name a driver in it.
        after_scheme = self.postgresql.removeprefix("postgresql")
        return POSTGRESQL_URL.sub(lambda found: found["scheme"] + after_scheme, code)


def all_pages() -> list[Path]:
    return [ROOT / "README.md", *sorted(DOCS.rglob("*.rst"))] if DOCS.exists() else []


def sections_of(page: Path) -> list[Section]:
    """Split a page at the headings that are underlined with hyphens."""
    introduction, *rest = re.split(r"(?m)^(\S.*)\n-{2,}$", page.read_text("utf-8"))
    pairs = zip(rest[::2], rest[1::2], strict=True)
    return [Section(title, introduction + text) for title, text in pairs]


def blocks_of(page: Path | Section) -> list[Block]:
    text = page.text if isinstance(page, Section) else page.read_text("utf-8")
    if isinstance(page, Path) and page.suffix == ".py":
        return [Block("python", text)]
    if isinstance(page, Path) and page.suffix == ".md":
        return [_markdown_block(found) for found in _MARKDOWN_BLOCK.finditer(text)]
    blocks = []
    for found in _RST_BLOCK.finditer(text):
        options = dict(re.findall(r":([\w-]+): *(.*)", found["options"]))
        caption = options.get("caption", "")
        file = caption if re.fullmatch(r"[\w/.-]+\.\w+", caption) else ""
        code = dedent(found["code"]).strip("\n") + "\n"
        blocks.append(Block(found["language"], code, file, options.get("name", "")))
    return blocks


def _markdown_block(found: re.Match[str]) -> Block:
    comment = re.match(r"# (\w+\.py)\n", found["code"])
    return Block(found["language"], found["code"], comment[1] if comment else "")


def named_block(page: Path, name: str) -> str:
    (code,) = [block.code for block in blocks_of(page) if block.name == name]
    return code


def definitions_of(page: Path, words: str) -> str:
    """Return the imports and functions of the block that has these words, without its demo."""
    (code,) = [block.code for block in blocks_of(page) if words in block.code]
    kinds = (ast.Import, ast.ImportFrom, ast.FunctionDef, ast.AsyncFunctionDef)
    return "".join(
        f"{ast.unparse(node)}\n" for node in ast.parse(code).body if isinstance(node, kinds)
    )


def program_of(page: Path | Section) -> str:
    """Return the Python blocks that a reader pastes into one file."""
    blocks = [block for block in blocks_of(page) if not (block.file or block.name)]
    return "\n".join(block.code for block in blocks if block.language == "python")


def commands_of(page: Path | Section) -> str:
    """Return the commands that a reader pastes into one shell."""
    blocks = [block for block in blocks_of(page) if not (block.file or block.name)]
    text = "".join(block.code for block in blocks if block.language == "bash")
    lines = text.replace("\\\n", " ").splitlines(keepends=True)
    return "".join(line for line in lines if not NOT_RUN.match(line))


def save_files(page: Path | Section, folder: Path, addresses: Addresses) -> None:
    """Save the blocks that have a file name. Several blocks with one name make up one file."""
    for block in blocks_of(page):
        if block.file:
            path = folder / block.file
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("a", encoding="utf-8") as file:
                file.write(addresses.put_into(block.code) + "\n")


def run_page(
    page: Path | Section, folder: Path, addresses: Addresses, variables: Mapping[str, str]
) -> str:
    """Run the program and the commands of a page in an empty folder, and return their output."""
    environment = {name: value for name, value in os.environ.items() if "FENCEDLOCK" not in name}
    environment["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    environment.update(variables)
    save_files(page, folder, addresses)
    runs = []
    if program := program_of(page):
        (folder / "pasted.py").write_text(addresses.put_into(program), "utf-8")
        runs.append([sys.executable, "pasted.py"])
    if commands := commands_of(page):
        runs.append(["bash", "-e", "-c", addresses.put_into(commands)])
    output = ""
    for command in runs:
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            cwd=folder,
            env=environment,
            timeout=TIMEOUT_SECONDS,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        assert "Traceback" not in done.stderr, done.stderr
        output += done.stdout
    return output
