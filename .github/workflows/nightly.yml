# Run every part of the full test suite on one commit.
name: Nightly

on:
  schedule:
  - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  parts:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
    - uses: actions/checkout@v6
      with:
        persist-credentials: false
    - id: list
      run: make test-matrix

  test:
    needs: parts
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.parts) }}
    runs-on: ${{ vars.TEST_RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 120
    # The same container as in ci.yml.
    container:
      image: python:3.14-bookworm
      options: --privileged --init --env GIT_CONFIG_COUNT=1 --env GIT_CONFIG_KEY_0=safe.directory --env GIT_CONFIG_VALUE_0=*
      volumes: ["/dev:/dev", "/lib/modules:/lib/modules", "/tmp:/tmp"]
    steps:
    - uses: actions/checkout@v6
      with:
        fetch-depth: 0  # The upgrade tests build an earlier commit.
        persist-credentials: false
    - uses: actions/cache/restore@v5
      with:
        path: ~/.cache/curve/bin
        key: programs-${{ hashFiles('testkit/testcluster/programs/**', 'testkit/testcluster/images/*.py') }}
        restore-keys: programs-
    - run: make test-full PART="$TEST_PART"
      env:
        TEST_PART: ${{ matrix.part }}
    - uses: actions/upload-artifact@v6
      if: always()
      with:
        name: reports-${{ matrix.part }}
        path: |
          build
          !build/compiled
        retention-days: 14

  coverage:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    # The data has the paths of the checkout inside a container.
    container: python:3.14-bookworm
    steps:
    - uses: actions/checkout@v6
      with:
        persist-credentials: false
    - uses: actions/download-artifact@v7
      with:
        pattern: reports-*
        path: build
        merge-multiple: true
    - run: make test-coverage
