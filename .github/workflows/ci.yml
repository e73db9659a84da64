# The public CI. It runs the steps of `.ci/run`, and adds each backend's own suite, other systems, and the databases
# that no package provides. The time limits allow for a cold build on two processors.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_TERM_COLOR: always
  CARGO_INCREMENTAL: "0"
  RUST_BACKTRACE: "1"

jobs:
  lint:
    name: Lint and documentation
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.100 --profile minimal --component rustfmt,clippy && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: bash .ci/run xtask lint docs portable-check own-stack

  install:
    name: Installation with cargo
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          # Cargo clones the checkout for `--git`, which needs its history.
          fetch-depth: 0
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: bash .ci/run install

  deny:
    name: Licences and sources of dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check licenses bans sources

  test:
    name: Tests on Linux
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          # The examples of the last release come from the history.
          fetch-depth: 0
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      # The cache prunes files that aren't cargo's, which leaves the installed servers incomplete.
      - run: rm -rf target/conda target/npm
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # For Kubernetes, MinIO, MongoDB and mdBook.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # These steps share one build, and so one job.
      - name: Tests of all backends
        run: bash .ci/run test sweep
      - name: Stored data, scripts and the last release's examples
        if: ${{ !cancelled() }}
        run: bash .ci/run compat minimal
      - name: Doctests, examples and the guide
        if: ${{ !cancelled() }}
        run: bash .ci/run guide scripts

  network:
    name: Dropped packets and DNS
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: bash .ci/run network

  # The job `test` has the own suites of the remaining backends.
  own-suite:
    name: Own suite of ${{ matrix.backend }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        backend: [azure, etcd, kubernetes, mongodb, mssql, mysql, oracle, s3, zookeeper]
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: rm -rf target/conda target/npm
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # Some of the command's tests start servers of other backends.
      - run: cargo xtask servers install
      - run: cargo xtask test --install --require-servers --backend ${{ matrix.backend }}

  other-systems:
    name: Tests on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        os: [windows-2025, macos-15]
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: cargo xtask test --install --all-backends

  # Unpackaged servers run as service containers, one job each. All others (Redis, PostgreSQL, MariaDB,
  # etcd, ZooKeeper, Azurite) are installed and started by the test kit in the job `test`, as on a developer's machine.
  mssql:
    name: SQL Server
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    services:
      database:
        image: ${{ vars.MSSQL_IMAGE || 'mcr.microsoft.com/mssql/server:2022-latest' }}
        env:
          ACCEPT_EULA: "Y"
          MSSQL_SA_PASSWORD: Only-4-this-container
        ports: ["1433:1433"]
        options: >-
          --health-cmd "/opt/mssql-tools18/bin/sqlcmd -C -S localhost -U sa -P Only-4-this-container -Q 'SELECT 1'"
          --health-interval 10s --health-timeout 5s --health-retries 20
    env:
      PILOTMAN_TEST_MSSQL_URL: mssql://sa:Only-4-this-container@127.0.0.1:1433/master
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      # This comes first, so that its writers also race to create the table.
      - name: Racing writes of records
        run: cargo test --locked -p pilotman-mssql --test mssql latest_of_racing_first_writes_is_stored
      - name: Conformance, with elections, jobs and pruning
        run: cargo test --locked -p pilotman-mssql --test conformance -- --include-ignored mssql-server
      # The fencing tests take their tokens from Redis.
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends redis-server
      - run: cargo test --locked -p pilotman --features mssql,redis --test fencing mssql

  oracle:
    name: Oracle Database
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    services:
      database:
        image: gvenzl/oracle-free:23-slim
        env:
          ORACLE_PASSWORD: pilotman-system
          APP_USER: PILOTMAN
          APP_USER_PASSWORD: pilotman
        ports: ["1521:1521"]
        options: --name oracle --health-cmd healthcheck.sh --health-interval 10s --health-timeout 5s --health-retries 30
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - name: Allow as many sessions as the cases open
        run: docker exec -i oracle sqlplus -s -l / as sysdba < crates/pilotman-oracle/tests/real/processes.sql
      - name: Grant what the page of the backend lists
        run: docker exec -i oracle sqlplus -s -l / as sysdba < crates/pilotman-oracle/tests/real/grants.sql
      - name: Conformance, with semaphores, elections, jobs and pruning
        run: cargo test --package pilotman-oracle --test conformance
        env:
          PILOTMAN_TEST_ORACLE_URL: oracle://PILOTMAN:pilotman@127.0.0.1:1521/FREEPDB1

  bench:
    name: Benchmark
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: rm -rf target/conda target/npm
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: cargo xtask servers install
      # Without `--check`, because shared runners are too noisy for the budgets. `.ci/run bench` enforces them.
      - run: cargo xtask bench --short
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: figures
          path: target/bench/*.json
