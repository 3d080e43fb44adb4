# This workflow passes actionlint, but has never run on GitHub. Each job is one command that also
# runs on a developer's machine; CONTRIBUTING.md says which of them have been run.
name: CI
on:
  push: {branches: [main], tags: ['v*']}
  pull_request:
  schedule: [{cron: '17 3 * * 1'}]
permissions: {contents: read}
concurrency: {group: '${{ github.ref }}', cancel-in-progress: true}

jobs:
  quick:
    strategy:
      fail-fast: false
      matrix: {machine: [ubuntu-24.04, ubuntu-24.04-arm]}
    runs-on: ${{ matrix.machine }}
    steps:
      - uses: actions/checkout@v4
      - run: ./check --quick

  oldest-rust:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install --profile minimal "$version"
          cargo "+$version" build --locked

  dependencies:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: cargo install --locked cargo-deny && cargo deny check

  # These jobs need root, and compare shoal with the tools of Debian 12.
  kernel:
    name: ${{ matrix.job }}
    strategy:
      fail-fast: false
      matrix: {job: [run, package, upgrade, corpus]}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: debian:12
      # overlayfs cannot keep its upper layer on another overlayfs, so the tests get volumes.
      options: --privileged --init --cgroupns host --volume /tmp --volume /var/tmp
    steps:
      - run: apt-get update && apt-get install -y git ca-certificates bzip2 && git config --global safe.directory '*'
      - uses: actions/checkout@v4
        with: {fetch-depth: 0}
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/${{ matrix.job }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: ${{ matrix.job }}
          if-no-files-found: ignore
          path: |
            target/test-results
            dist/*.deb*
            dist/*.tar.gz*
