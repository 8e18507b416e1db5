# The release checks, which take too long for each change. Start them by hand before a release.
name: weekly
on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:
permissions: {}
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        # The release checks, and the parts that they leave out.
        checks: [release, full]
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
      - run: sudo env "PATH=$PATH" CI=true .ci/run ${{ matrix.checks }}
