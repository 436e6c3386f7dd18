name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 18 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container: &container
      # The tests unpack programs of Debian 12, create namespaces, and boot systemd.
      image: python:3.15-bookworm
      options: --privileged --init --shm-size 8g
    steps:
      - &programs
        name: Install the programs of a host
        # Most tests run on Debian's Python 3.11, because the datasystem has no wheel for 3.15.
        run: |
          apt-get -qq update
          apt-get -qq -y install dbus fuse3 groff iproute2 python3-dev python3-venv systemd
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - &checkout
        uses: actions/checkout@v7
        with:
          # The tests of upgrades build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - if: github.event_name == 'push' || github.event_name == 'pull_request'
        run: .ci/run
        timeout-minutes: 90
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: make test-all
        env:
          YRNODE_TEST_DEADLINE_FACTOR: 2

  newest:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container: *container
    steps:
      - *programs
      - *checkout
      # For the coding agents.
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: make test-newest
        env:
          YRNODE_TEST_DEADLINE_FACTOR: 2
