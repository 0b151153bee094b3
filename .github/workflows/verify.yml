name: verify

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  verify:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container: # as root on Debian, make installs the programs that the checks need
      image: python:3.15-bookworm
      options: --init --shm-size=1g --privileged # the multi-machine suite creates namespaces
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
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v3 # for the other versions of PostgreSQL and etcd
        with:
          init-shell: none
      - name: Download etcd 3.7
        run: |
          curl -fsSL "$GITHUB_SERVER_URL/etcd-io/etcd/releases/download/$VERSION/etcd-$VERSION-linux-amd64.tar.gz" |
            tar -xz --no-same-owner -C /opt
          echo "CALLBOARD_ETCD_3_7=/opt/etcd-$VERSION-linux-amd64/etcd" >> "$GITHUB_ENV"
        env:
          VERSION: v3.7.5
      - run: make verify
      - if: always()
        run: cat .build/verify/*/summary.md >> "$GITHUB_STEP_SUMMARY"
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: verify
          include-hidden-files: true
          path: |
            .build/verify
            .build/network/*/*.log
            .build/faults/**/*.html
            .build/faults/**/*.json

  tlc: # make installs an older TLC than the one that readers of the specification have
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        version: [v1.7.4, v1.8.0] # the stable release, and the prerelease that follows TLC's main branch
    env:
      TLA2TOOLS_JAR: /tmp/tla2tools.jar
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - name: Download TLC, and switch off its usage statistics
        run: |
          curl -fsSL -o "$TLA2TOOLS_JAR" "$GITHUB_SERVER_URL/tlaplus/tlaplus/releases/download/$VERSION/tla2tools.jar"
          mkdir -p ~/.tlaplus
          echo NO_STATISTICS > ~/.tlaplus/esc.txt
        env:
          VERSION: ${{ matrix.version }}
      - run: tla/check
      - run: make model-check TIER=quick
      - run: harness/setup.sh pytest
      - run: .venv/bin/python -m pytest tests/harness/modelcheck/test_check.py -k any_tlc
