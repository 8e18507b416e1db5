# The first two levels of checks in CONTRIBUTING.md. weekly.yml runs the third.
name: ci
on:
  push:
    branches: ["**"]
  pull_request:
permissions: {}
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  smoke:
    name: smoke (${{ matrix.os }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install tox
      - run: python -m tox run -e py
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # For the servers that Ubuntu does not have.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # The packages and the network namespaces need root.
      - run: sudo env "PATH=$PATH" CI=true .ci/run
