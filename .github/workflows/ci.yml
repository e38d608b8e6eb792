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
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        # `.ci/checks/scripts` verifies that these include every required and acceptance step of .ci/run.
        include:
          - {name: static, steps: format features dependencies install scripts links kubernetes lint docs}
          - {name: test, steps: test simulation}
          - {name: slow, steps: slow privileged}
          - {name: clients, steps: browser hosting openapi s3 etcd examples import}
          - {name: applications, steps: library drill}
          - {name: deployment, steps: deployment}
          - {name: other, steps: advisories loki platforms}
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@1.100.1
        with:
          components: clippy, rustfmt
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.name }}
          workspaces: |
            . -> target
            . -> target/static
          save-if: ${{ github.ref == 'refs/heads/main' }}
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
