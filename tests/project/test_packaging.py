"""The contents of the wheel and the sdist, and the page for the package index."""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

import fencedlock
from tests.support.programs import ROOT

RELEASE = f"fencedlock-{fencedlock.__version__}"
BUILD = (sys.executable, "-m", "hatchling", "build")

pytest.importorskip("hatchling")


@pytest.fixture(scope="module")
def sdist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of an unpacked sdist."""
    folder = tmp_path_factory.mktemp("sdist")
    subprocess.run([*BUILD, "-t", "sdist", "-d", folder], cwd=ROOT, check=True)
    untar = [sys.executable, "-m", "tarfile", "--extract", f"{RELEASE}.tar.gz"]
    subprocess.run(untar, cwd=folder, check=True)
    return folder / RELEASE


@pytest.fixture(scope="module")
def index_page(sdist: Path) -> str:
    """The description that the package index would show."""
    return (sdist / "PKG-INFO").read_text("utf-8").partition("\n\n")[2]


def links_of(markdown: str) -> list[str]:
    """Return the targets of the inline links, the link definitions and the HTML tags."""
    prose = re.sub(r"```.*?```", "", markdown, flags=re.DOTALL)
    return re.findall(r"""(?:\]\(|\]: |href="|src=")([^)"\s]+)""", prose)


def relative_links_of(markdown: str) -> list[str]:
    return [link for link in links_of(markdown) if not link.startswith(("https://", "#"))]


def test_the_readme_links_to_existing_files() -> None:
    links = relative_links_of((ROOT / "README.md").read_text("utf-8"))
    assert links
    assert [link for link in links if not (ROOT / link.partition("#")[0]).exists()] == []


def test_the_index_page_has_no_relative_links(index_page: str) -> None:
    assert "tutorial" in index_page
    assert relative_links_of(index_page) == []


def test_the_install_commands_on_the_index_page_need_no_clone(index_page: str) -> None:
    assert "pip install 'fencedlock[embedded]' && fencedlock demo" in index_page
    requirements = re.findall(r"pip\sinstall\s(.*)", index_page)
    assert all(each.startswith("'fencedlock[") for each in requirements)
    assert re.findall(r"\bclone\b|(?:first|second)\scommand", index_page) == []
    assert "leave out `[embedded]`" in index_page


def test_the_index_page_names_the_losses_after_the_figures(index_page: str) -> None:
    assert "|\n\nfencedlock is slower than" in index_page


def test_the_sdist_has_all_of_the_repository(sdist: Path) -> None:
    if not (shutil.which("git") and (ROOT / ".git").exists()):
        pytest.skip("this is not a clone")
    tracked = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines()
    missing = [name for name in tracked if (ROOT / name).exists() and not (sdist / name).exists()]
    assert missing == []


def test_the_packaging_tests_pass_in_the_sdist(sdist: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "pytest",
        "tests/project/test_packaging.py",
        "-k",
        "not the_sdist",
    ]
    subprocess.run(command, cwd=sdist, env=os.environ | {"PYTHONPATH": str(sdist)}, check=True)


def test_the_sdist_makes_a_wheel_with_the_package_and_nothing_else(
    sdist: Path, tmp_path: Path
) -> None:
    subprocess.run([*BUILD, "-t", "wheel", "-d", tmp_path], cwd=sdist, check=True)
    with zipfile.ZipFile(tmp_path / f"{RELEASE}-py3-none-any.whl") as wheel:
        held = {name for name in wheel.namelist() if not name.startswith(RELEASE)}
        sbom = json.loads(wheel.read(f"{RELEASE}.dist-info/sboms/sbom.cdx.json"))
        assert b"Apache" in wheel.read(f"{RELEASE}.dist-info/licenses/LICENSE")
        assert wheel.read(f"{RELEASE}.dist-info/METADATA") == (sdist / "PKG-INFO").read_bytes()
    sources = {
        each.relative_to(ROOT).as_posix()
        for kind in ("py", "pyi", "lua", "sql", "typed")
        for each in ROOT.glob(f"fencedlock/**/*.{kind}")
    }
    assert held == sources - {"fencedlock/testing/_plugin.py"} | {"pytest_fencedlock.py"}
    needs = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert [each["description"] for each in sbom["components"]] == needs
    assert sbom["metadata"]["component"]["version"] == fencedlock.__version__
