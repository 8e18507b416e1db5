# Some safety checks stop without an error if another package changes a private name. Their tests
# run here with the newest releases and pre-releases, to find such a change before users do.
name: upstream
on:
  schedule:
    - cron: "43 3 * * 4"
  workflow_dispatch:
permissions: {}
jobs:
  test:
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
      # The packages need root.
      - run: sudo env "PATH=$PATH" CI=true .ci/run upstream
