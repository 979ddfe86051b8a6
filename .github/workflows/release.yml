# Builds the files of a release and attaches them to the run. It publishes nothing; see docs/contributing.md#release.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: rust:bookworm
    strategy:
      matrix:
        arch: [amd64, arm64]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
      - if: matrix.arch == 'arm64'
        run: |
          apt-get update
          apt-get install -y gcc-aarch64-linux-gnu qemu-user
          rustup target add aarch64-unknown-linux-gnu
      - run: scripts/package.sh --arch ${{ matrix.arch }} --out dist
      - uses: actions/upload-artifact@v4
        with:
          name: tripod-${{ matrix.arch }}
          path: dist

  crates:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v4
      - run: scripts/package-crates.sh
