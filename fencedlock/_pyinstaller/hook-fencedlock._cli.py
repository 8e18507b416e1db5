"""Lists the modules of the subcommands, which the command line imports by name."""

from PyInstaller.utils.hooks import collect_submodules

hiddenimports = collect_submodules("fencedlock._cli")
