name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container: # as root on Debian, make installs the programs that the slow tests need
      image: python:3.15-bookworm
      options: --init --shm-size=1g
    env:
      CALLBOARD_PYTHON: /usr/local/bin/python
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v7 # for Porcupine and the Go router; in CI, their tests fail without it
        with:
          go-version-file: impl/examples/go-router/go.mod
          cache-dependency-path: "**/go.sum"
      - uses: actions/setup-node@v7 # for the counter example
        with:
          node-version: 26
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  macos: # what application developers use; the other tests need Linux
    runs-on: macos-15
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: /bin/bash tla/check
      - run: .venv/bin/python -m pip install -c constraints.txt -e . pytest pytest-asyncio pytest-timeout
      - run: .venv/bin/python -m pytest --noconftest tests/util/test_portability.py
