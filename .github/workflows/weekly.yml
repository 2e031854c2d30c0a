# Test with the newest releases of all libraries, so that we meet a break before users do.
# docs/contributing/environments.md says what to do after a failure.
name: weekly

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  newest:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          # The renewed pins exist only in this run's clone.
          - { name: libraries, command: tox run -e renew-pins && tox run -e newest }
          - { name: vllm, command: RUNTIME_TEST_VLLM=newest tox run -e vllm }
    container:
      image: python:3.15-bookworm
      # The tests need namespaces, and an init must reap the killed processes.
      options: --privileged --cgroupns=host --init --shm-size=8g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      # The clone belongs to the runner's user, and the tests run as root.
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/install-packages
      - run: pip install -c constraints.txt tox
      - run: ${{ matrix.command }}
