name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      tier:
        description: The option of `cargo xtask ci` that selects a tier
        type: string
  workflow_dispatch:
  schedule:
    # The full tier and new simulator seeds each night, and the long tier once a week.
    - cron: "17 1 * * *"
    - cron: "17 2 * * 0"

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # Runs the README's commands as a new user would: in a shallow clone, without extra packages, and with the oldest Rust
  # version that Cargo.toml allows.
  readme:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - name: Install the minimum supported Rust version
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"
      - run: cargo run --locked -- demo --seconds 10
      # The part `quick` already runs this command for every change.
      - if: github.event_name == 'schedule'
        run: cargo test --locked

  test:
    strategy:
      fail-fast: false
      matrix:
        part: [quick, lint, cluster, slow, simulators, bugs, costs]
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ (github.event_name == 'schedule' || inputs.tier) && 360 || 60 }}
    env:
      TIER: ${{ inputs.tier || github.event.schedule == '17 1 * * *' && '--full' || github.event.schedule && '--long' || '' }}
    steps:
      - uses: actions/checkout@v4
        with:
          # Fetch the complete git history, because the tests build earlier releases from it.
          fetch-depth: 0
      - name: Install Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup default "$version"
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - id: month
        run: date +month=%Y-%m >>"$GITHUB_OUTPUT"
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/tenure-ci
            ~/.cargo/registry/cache
            ~/.cargo/registry/index
          key: ${{ matrix.part }}${{ env.TIER || '--gate' }}-${{ steps.month.outputs.month }}-${{ hashFiles('Cargo.*', 'xtask/src/*.rs') }}
          restore-keys: ${{ matrix.part }}${{ env.TIER || '--gate' }}-
      - name: Allow the user namespaces that some tests create
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run ${{ matrix.part }} ${{ env.TIER }}
      - name: Keep DynamoDB Local out of the cache, because it may not be redistributed
        run: rm -rf ~/.cache/tenure-ci/target/programs/dynamodb

  new-seeds:
    if: github.event.schedule == '17 1 * * *'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
      - name: Install Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup default "$version"
      - run: cargo xtask sim today

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2

  workflows:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - run: go run github.com/rhysd/actionlint/cmd/actionlint@v1.7.7
