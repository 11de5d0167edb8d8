# Runs `.ci/everyday` on every push and pull request. The full `.ci/run` would also need cgroup v1.
name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  gate:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The tests create network namespaces and mounts, and install Debian packages.
    container:
      image: rust:bookworm
      options: --privileged
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - run: git config --global --add safe.directory "$PWD"
      - run: cargo install --locked cargo-deny
      - run: bash .ci/everyday
      - run: bash .ci/sim
