name: Soak

on:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        shell: bash
        run: |
          names=$(.ci/soak --list | grep -v '^build-' | jq -Rnc '[inputs]')
          echo "names=$names" >>"$GITHUB_OUTPUT"

  soak:
    needs: list
    runs-on: ubuntu-24.04
    # Each job also installs the tools and builds what its step needs.
    timeout-minutes: 75
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.names) }}
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade check builds an earlier commit.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@1.100.1
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/setup
      - run: .ci/soak ${{ matrix.step }}
      - if: always()
        run: cat target/soak/*.log
