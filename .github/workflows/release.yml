name: Release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  build:
    needs: ci
    strategy:
      matrix:
        # A newer system would raise the glibc version that the executables need.
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.100.1
      - run: .ci/release notes "$GITHUB_REF_NAME"
      - run: .ci/release build
      - run: .ci/checks/package target/archives
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          # The draft job writes one SHA256SUMS for all platforms.
          path: target/archives/hearth*

  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with:
          path: target/archives
          merge-multiple: true
      - run: .ci/release draft "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
