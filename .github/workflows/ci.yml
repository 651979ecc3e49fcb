# Run the same tests for every change. docs/development/releases.md describes the runner that they need.
name: CI

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ${{ vars.TEST_RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 100
    # The tests need Debian, root, FUSE, loop devices, and a /tmp that is not on overlayfs.
    container:
      image: python:3.14-bookworm
      options: --privileged --init --env GIT_CONFIG_COUNT=1 --env GIT_CONFIG_KEY_0=safe.directory --env GIT_CONFIG_VALUE_0=*
      volumes: ["/dev:/dev", "/lib/modules:/lib/modules", "/tmp:/tmp"]
    steps:
    - uses: actions/checkout@v6
      with:
        fetch-depth: 0  # The upgrade tests build an earlier commit.
        persist-credentials: false
    - uses: actions/cache@v5
      with:
        path: ~/.cache/curve/bin
        key: programs-${{ hashFiles('testkit/testcluster/programs/**', 'testkit/testcluster/images/*.py') }}
        restore-keys: programs-
    - run: make ci
