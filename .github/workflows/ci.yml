# This workflow has never run on GitHub; only actionlint has checked it.
name: CI

on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 3 * * 1" # weekly, since the newest libraries change without a commit of ours
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # PyPI's MPICH uses UCX, whose InfiniBand module aborts on the network adapters of some runners.
  UCX_TLS: self,sm,tcp

jobs:
  gate:
    runs-on: ubuntu-24.04
    container:
      image: python:3.14-bookworm
      # Tests make namespaces, ranks share memory, and somebody must reap killed processes.
      options: --privileged --shm-size=4g --init
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: [core, torch, gpu]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # stored results name their commits
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run ${{ matrix.part }}
        timeout-minutes: 115 # leaves time for the logs
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: gate-logs-${{ matrix.part }}
          path: build/ci

  full:
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    # Ubuntu's MPICH starts each rank alone, and its sources have no Python for arm64.
    container:
      image: python:${{ matrix.part == 'test-lowest' && '3.12' || matrix.part == 'test-newest' && '3.15' || '3.14' }}-bookworm
      options: --privileged --shm-size=4g --init
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        # FULL_PARTS of the Makefile; a test compares the lists.
        part: [test-slow, test-openmpi, test-lowest, test-newest, test-wheel, sanitize, portable, fuzz, test-nvcc, test-slurm, test-cluster, lint-workflow]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # test-cluster builds an earlier release
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/packages ${{ matrix.part }}
      - if: matrix.part == 'lint-workflow'
        uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - if: matrix.part == 'lint-workflow'
        run: GOBIN=/usr/local/bin go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.7
      - run: make test-all PARTS=${{ matrix.part }}
