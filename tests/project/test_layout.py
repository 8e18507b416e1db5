"""The rules for the structure of the code that ``import-linter`` does not check."""

from collections import Counter
from pathlib import Path

import pytest

import fencedlock
import fencedlock.asyncio

PACKAGE = Path(fencedlock.__file__).parent


def test_no_folder_has_more_than_21_python_files() -> None:
    counts = Counter(str(file.parent) for file in PACKAGE.rglob("*.py"))
    assert {folder: count for folder, count in counts.items() if count > 21} == {}


@pytest.mark.parametrize("name", fencedlock.asyncio.__all__)
def test_a_primitive_has_the_same_file_name_in_each_folder(name: str) -> None:
    file = getattr(fencedlock, name).__module__.removeprefix("fencedlock._sync.")
    assert getattr(fencedlock.asyncio, name).__module__ == f"fencedlock.asyncio._{file}"
    assert (PACKAGE / "_base" / f"{file}.py").exists()
