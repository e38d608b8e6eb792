name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        # Without arguments, .ci/run runs every required step.
        steps: ['', deployment, 'advisories loki platforms']
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.95.0
        with:
          components: clippy, rustfmt
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run ${{ matrix.steps }}

  pods:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    env:
      HEARTH_IMAGE: hearth:ci
    steps:
      - uses: actions/checkout@v5
      - uses: azure/setup-helm@v4
        with:
          version: v4.2.0
      - uses: helm/kind-action@v1
        with:
          cluster_name: kind
      - run: docker build --build-arg PROFILE=dev --tag "$HEARTH_IMAGE" .
      - run: kind load docker-image "$HEARTH_IMAGE"
      - run: .ci/checks/pods
