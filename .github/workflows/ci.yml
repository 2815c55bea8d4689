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

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # stored results name their commits
      - run: .ci/run

  full:
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    # Ubuntu's sources have no Python for arm64; Debian's do.
    container: ${{ matrix.part == 'portable' && 'python:3.11-bookworm' || '' }}
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        # FULL_PARTS of the Makefile; a test compares the lists.
        part: [test-slow, test-openmpi, test-lowest, test-newest, test-wheel, sanitize, portable, fuzz, test-nvcc, test-slurm, lint-workflow]
    steps:
      - uses: actions/checkout@v4
      - run: .ci/packages ${{ matrix.part }}
      - if: matrix.part == 'lint-workflow'
        run: |
          go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.7
          echo "$HOME/go/bin" >> "$GITHUB_PATH"
      # Slurm's daemons, and the tests of namespaces and other users, need root.
      - run: $(command -v sudo) env "PATH=$PATH" make test-all PARTS=${{ matrix.part }}
