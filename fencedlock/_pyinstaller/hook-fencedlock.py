"""Lists what PyInstaller cannot find by following ``import`` statements."""

from PyInstaller.utils.hooks import collect_data_files

datas = collect_data_files("fencedlock", includes=["**/*.lua", "**/*.sql"])
hiddenimports = ["fencedlock.asyncio"]
