"""Each guarantee names its tests, and the files and tests that the project mentions exist."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.project.guarantees import TESTS
from tests.support import windows
from tests.support.programs import ROOT

TEST_FILES = sorted(ROOT.glob("tests/**/test_*.py"))


def read(path: str | Path) -> str:
    return (ROOT / path).read_text(encoding="utf-8")


def test_each_guarantee_names_tests() -> None:
    page = read("docs/concepts/guarantees.rst")
    section = page.partition("What fencedlock guarantees\n")[2].partition("\nWhen two")[0]
    guarantees = re.findall(r"(?m)^(\w.*)\n   \w", section)
    assert guarantees == [guarantee for guarantee, files in TESTS.items() if any(files.values())]


def named_tests() -> list[tuple[str, str]]:
    """Return the file and the name of each test that a guarantee names."""
    return [
        (file, test) for files in TESTS.values() for file, tests in files.items() for test in tests
    ]


def test_each_test_that_a_guarantee_names_exists() -> None:
    assert [test for file, test in named_tests() if f"def {test}(" not in read(file)] == []


@pytest.mark.skipif(sys.platform == "win32", reason="some test files are not imported on Windows")
def test_each_guarantee_has_a_smoke_test_on_each_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """CI runs all smoke tests, so this holds for CI too."""
    pytest.importorskip("grpc", reason="grpcio is not installed")
    monkeypatch.delenv("FENCEDLOCK_SERVERS", raising=False)
    files = sorted({file for file, _ in named_tests()})
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "smoke"]
    collected = subprocess.check_output([*command, *files], cwd=ROOT, text=True)
    missing = []
    for guarantee, tests_by_file in TESTS.items():
        names = "|".join(test for tests in tests_by_file.values() for test in tests)
        # The tests of a guarantee for one server need no parameter that names the server.
        servers = [""] if " only)" in guarantee else ["redis|valkey", "etcd", "postgresql"]
        for server in servers:
            if not re.search(rf"::({names})\b.*({server})", collected):
                missing.append((guarantee, server))
    assert missing == []


def test_each_mentioned_path_in_the_tests_folder_exists() -> None:
    patterns = ("*.md", "*.ini", "*.toml", "docs/**/*.rst", "fencedlock/**/*.py", "tests/**/*.py")
    mentions = [
        (file.name, path)
        for pattern in patterns
        for file in ROOT.glob(pattern)
        for path in re.findall(r"(?<![\w/])tests/[\w/*]*\w\*?(?:\.\w+)?", read(file))
    ]
    assert len(mentions) > 50
    assert [(file, path) for file, path in mentions if not any(ROOT.glob(path))] == []


def test_each_path_on_the_architecture_page_exists() -> None:
    paths = re.findall(r"``([\w/]+/(?:\w+\.py)?)``", read("docs/architecture.rst"))
    assert len(paths) > 25
    folders = (ROOT, ROOT / "fencedlock")
    assert [path for path in paths if not any((each / path).exists() for each in folders)] == []


def test_each_test_that_is_skipped_on_windows_exists() -> None:
    sources = "".join(map(read, TEST_FILES))
    prefixes = re.findall(r"::(test_\w+)", str(windows.SKIPPED))
    assert prefixes
    assert [prefix for prefix in prefixes if f"def {prefix}" not in sources] == []


def test_no_two_test_files_have_the_same_name() -> None:
    names = [file.name for file in TEST_FILES]
    assert {name for name in names if names.count(name) > 1} == set()
