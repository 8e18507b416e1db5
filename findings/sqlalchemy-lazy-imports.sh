#!/usr/bin/env bash
# SQLAlchemy 2.1.10 can be imported under Python 3.15.1's -X lazy_imports=all, but can't create an
# engine. Its event classes register themselves on import, and nothing uses their module's name.
# The error does not mention imports.
# Seen:
#   normal: created
#   all: InvalidRequestError: No such event 'connect'
# Needs micromamba.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/python" -c conda-forge python=3.15.1 pip
python/bin/python -m pip install --quiet sqlalchemy==2.1.10 typing-extensions==4.16.0

cat >engine.py <<'PYTHON'
import sqlalchemy

try:
    sqlalchemy.create_engine("sqlite://")
    print("created")
except Exception as error:
    print(f"{type(error).__name__}: {str(error).partition(' for target')[0]}")
PYTHON
for mode in normal all; do
    echo "$mode: $(python/bin/python -X "lazy_imports=$mode" engine.py)"
done | tee seen
diff seen - <<'EXPECTED'
normal: created
all: InvalidRequestError: No such event 'connect'
EXPECTED
