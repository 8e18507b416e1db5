#!/usr/bin/env bash
# lupa 2.8, which runs Redis scripts in tests, has a wheel for free-threaded Python 3.14.7. Importing
# its Lua 5.1 still turns the GIL on, for the whole process.
# Seen:
#   GIL before: False
#   GIL after: True
# Needs micromamba.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/python" -c conda-forge \
    'python=3.14.7=*_cp314t' pip
python/bin/python -m pip install --quiet --only-binary=:all: lupa==2.8

python/bin/python - <<'PYTHON' | tee seen
import sys

print("GIL before:", sys._is_gil_enabled())
import lupa.lua51
print("GIL after:", sys._is_gil_enabled())
PYTHON
diff seen - <<'EXPECTED'
GIL before: False
GIL after: True
EXPECTED
