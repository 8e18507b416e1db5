"""Lets ``fenced()`` read the version of anyio."""

from PyInstaller.utils.hooks import copy_metadata

datas = copy_metadata("anyio")
