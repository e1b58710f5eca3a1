# Runs .ci/run on Debian 12, and every night 'make audit' and three parts of 'make release-check'. The Kubernetes test
# needs version 1 control groups, which these runners lack.
# The tests need root, FUSE, loop devices and namespaces, so the container is privileged.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  ALLOWED_SKIPS: real-time scheduling|the kernel lacks|/var/tmp is not on the root file system|cgroup/(blkio|freezer)

jobs:
  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      # New loop devices appear only in the host's /dev. Bricks cannot be on the container's overlay root.
      options: --privileged --init --volume /dev:/dev --volume /tmp --volume /var/tmp
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - name: Install the linters' prerequisites
        run: |
          apt-get update -qq
          apt-get install -y -qq python3-venv
          rustup component add clippy rustfmt
      - run: .ci/run

  release-check:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        part: [soak-test, upgrade-test, kernel-test]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev --volume /tmp --volume /var/tmp
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      # The checkout belongs to the runner's user, and the tests read its history as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make ${{ matrix.part }}
        env:
          CARGO_INCREMENTAL: 0

  # A new advisory concerns no particular change, so it does not fail pull requests.
  audit:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: make audit
