"""Every code block of the README and the documentation runs as pasted. See ``pages.py``."""

import re
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.docs.pages import (
    DOCS,
    POSTGRESQL_URL,
    Addresses,
    Section,
    all_pages,
    blocks_of,
    commands_of,
    program_of,
    run_page,
    sections_of,
)
from tests.support.databases import DatabaseServer
from tests.support.postgresql_servers import any_postgresql
from tests.support.programs import ROOT

DATABASES = {
    "docs/examples/fences/mysql_snapshots.py": ["mysql"],
    "docs/examples/fences/postgresql_table.py": ["postgresql"],
    "docs/fencing/sql.rst#SQLAlchemy": ["postgresql"],
    "docs/howto/django.rst": ["postgresql"],
    "docs/fencing/sql.rst#MySQL and MariaDB": ["mysql"],
    "docs/fencing/other-stores.rst#MongoDB": ["mongodb"],
    "docs/fencing/other-stores.rst#S3": ["s3"],
}
"""The servers that a page or ``page#Section`` asks for, each with an empty database ``shop``."""

BY_SECTION = {"docs/fencing/sql.rst", "docs/fencing/other-stores.rst"}
"""The pages whose reader needs only one section, so that each section has to run on its own."""

FENCE_PROGRAMS = DOCS / "examples" / "fences"
"""The programs that the pages about fences offer for download."""

SQLALCHEMY_TESTS = FENCE_PROGRAMS / "sqlalchemy_tests.py"

pytestmark = pytest.mark.skipif(
    not DOCS.exists(), reason="the documentation is not here: run the tests of a clone"
)


def name_of(page: Path) -> str:
    return page.relative_to(ROOT).as_posix()


def variables_for(kind: str, server: DatabaseServer, home: Path) -> dict[str, str]:
    """Create the database ``shop``, and return the environment in which its driver finds it."""
    if kind == "postgresql":
        database = server.new_database("shop")
        return {"PGHOST": database["host"], "PGUSER": database["user"]}
    if kind == "mysql":
        database = server.new_database("shop")
        (home / ".my.cnf").write_text(
            f"[client]\nsocket = {database['unix_socket']}\nuser = {database['user']}\n"
        )
        return {"HOME": str(home)}
    address = f"127.0.0.1:{server.new_database()['port']}"
    if kind == "mongodb":
        return {"MONGODB_URL": f"mongodb://{address}"}
    return {
        "AWS_ENDPOINT_URL": f"http://{address}",
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
    }


def examples() -> dict[str, Path | Section]:
    """Return the pages, sections and programs that have something to run, by their names."""
    found: dict[str, Path | Section] = {}
    for page in all_pages() + sorted(set(FENCE_PROGRAMS.glob("*.py")) - {SQLALCHEMY_TESTS}):
        if name_of(page) in BY_SECTION:
            found |= {f"{name_of(page)}#{part.title}": part for part in sections_of(page)}
        else:
            found[name_of(page)] = page
    return {name: page for name, page in found.items() if program_of(page) or commands_of(page)}


EXAMPLES = examples()


@pytest.mark.parametrize("name", EXAMPLES)
@pytest.mark.fencedlock("shop")
def test_the_code_blocks_of_a_page_run(
    name: str,
    database_server: Callable[[str], DatabaseServer],
    own_server: Callable[..., Any],
    short_folder: Path,
    tmp_path: Path,
) -> None:
    page = EXAMPLES[name]
    code = "".join(block.code for block in blocks_of(page))
    addresses = Addresses(
        embedded=f"embedded://{tempfile.mkdtemp(prefix='', dir=short_folder)}",
        redis=own_server().url if "redis://localhost" in code else "",
        etcd=own_server("etcd35").url if "etcd://localhost" in code else "",
    )
    variables: dict[str, str] = {}
    for kind in DATABASES.get(name, []):
        variables |= variables_for(kind, database_server(kind), tmp_path)
    if POSTGRESQL_URL.search(code):
        server = own_server(any_postgresql())
        server.sql("CREATE DATABASE shop")
        addresses = addresses._replace(postgresql=server.url.removesuffix("postgres") + "shop")
        # For programs that take no URL, such as Django.
        variables |= {"PGHOST": "127.0.0.1", "PGPORT": str(server.port), "PGUSER": "postgres"}
    output = run_page(page, tmp_path, addresses, variables)
    # A line such as ``print(balance)  # prints: 70`` states the expected output.
    for promised in re.findall(r"# prints: (.*)", program_of(page)):
        assert promised in output.splitlines(), output


@pytest.mark.fencedlock("shop")
def test_the_example_of_a_test_with_sqlalchemy_passes(
    database_server: Callable[[str], DatabaseServer], tmp_path: Path
) -> None:
    shutil.copy(SQLALCHEMY_TESTS, tmp_path)
    command = Section("", f".. code-block:: bash\n\n   python -m pytest {SQLALCHEMY_TESTS.name}\n")
    variables = variables_for("postgresql", database_server("postgresql"), tmp_path)
    assert "1 passed" in run_page(command, tmp_path, Addresses("", "", ""), variables)


@pytest.mark.parametrize("name", [name_of(page) for page in all_pages()])
def test_every_code_block_is_covered_by_a_test(name: str) -> None:
    page = ROOT / name
    tests = "".join(path.read_text("utf-8") for path in Path(__file__).parent.glob("test_*.py"))
    for block in blocks_of(page):
        if block.name:
            assert f'"{block.name}"' in tests, f"no test runs the block {block.name}"
        else:
            assert block.file or block.language in ("python", "bash", "text"), block
    unmarked = re.search(
        r"^(?! *\.\. ).*::$|\.\. testcode::", page.read_text("utf-8"), re.MULTILINE
    )
    assert unmarked is None, "use a code-block with a language"
