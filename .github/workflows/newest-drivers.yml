# Runs the conformance suite and an install with the newest compatible dependencies, which users get instead of those
# in Cargo.lock. A driver can change without a commit here, so this runs on a schedule, and holds up no pull request.
name: Newest drivers

on:
  schedule:
    - cron: "43 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  conformance:
    name: Conformance after cargo update
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # For Kubernetes, MinIO and MongoDB.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # By default, Cargo would pass over the versions that need a newer compiler than our oldest.
      - run: CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS=allow cargo update
      - run: cargo xtask test --install --require-servers --all-backends

  install:
    name: Installation with the newest dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - run: bash .ci/packages path
