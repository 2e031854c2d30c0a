# The README's quick tests, the site and the release files. `.ci/run` runs all tests.
name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    env:
      # PyPI serves torch as a CUDA build of several GB, which these tests do not need.
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: pip install -c constraints.txt tox
      - run: tox run -e install
      - run: tox run-parallel -p 2
      - run: tox run -e docs,release
