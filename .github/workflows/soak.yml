name: Soak

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: soak

jobs:
  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.95-bookworm
      # Tests create namespaces, leave orphans to reap, and exchange tensors in shared memory.
      options: --privileged --init --shm-size=4g
    env:
      ELASTIC_CACHE: /cache
      MINUTES: 60
    steps:
      - uses: actions/checkout@v5
        with:
          # The test of `pip install git+URL` refuses a shallow clone.
          fetch-depth: 0
          persist-credentials: false
      - name: Restore the build of the tests
        uses: actions/cache/restore@v4
        with:
          path: |
            /cache/source
            /cache/target
            /cache/tools
          key: test-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
          restore-keys: test-
      - name: Restore the dates of earlier passes
        uses: actions/cache/restore@v4
        with:
          path: /cache/campaigns.tsv
          key: campaigns-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: campaigns-
      # Campaigns install MinIO and llama.cpp with it, and are skipped otherwise.
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run soak
      - if: ${{ !cancelled() }}
        uses: actions/cache/save@v4
        with:
          path: /cache/campaigns.tsv
          key: campaigns-${{ github.run_id }}-${{ github.run_attempt }}
