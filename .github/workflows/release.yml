name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  release:
    # Its compiler and glibc are no newer than the image's.
    runs-on: ubuntu-22.04
    timeout-minutes: 120
    env:
      RUSTUP_TOOLCHAIN: "1.95"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Make room for the image
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: rustup toolchain install --profile minimal "$RUSTUP_TOOLCHAIN"
      - run: scripts/release.sh "$GITHUB_REF_NAME" site wheel image
      - run: scripts/release.sh "$GITHUB_REF_NAME" publish
        env:
          GH_TOKEN: ${{ github.token }}
