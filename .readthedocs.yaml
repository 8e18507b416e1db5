# Builds the documentation on Read the Docs, with the packages of `tox run -e docs`.
version: 2
build:
  os: ubuntu-24.04
  tools:
    python: "3.15"
  jobs:
    install:
      - python -m pip install --upgrade pip # for --group
      - python -m pip install '.[embedded,etcd]' --group docs
sphinx:
  configuration: docs/conf.py
  fail_on_warning: true
