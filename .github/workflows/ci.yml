name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part: [lint, test]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.95-bookworm
      # Tests create namespaces, leave orphans to reap, and exchange tensors in shared memory.
      options: --privileged --init --shm-size=4g
    env:
      ELASTIC_CACHE: /cache
    steps:
      - uses: actions/checkout@v5
        with:
          # The test of `pip install git+URL` refuses a shallow clone.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: |
            /cache/source
            /cache/target
            /cache/tools
          key: ${{ matrix.part }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
          restore-keys: ${{ matrix.part }}-
      - run: .ci/run ${{ matrix.part }}
