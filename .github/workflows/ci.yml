# Checks every push and pull request. The kubeadm host of `.ci/run` is not included, because it
# needs cgroup v1, which hosted runners lack.
name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
defaults:
  run:
    shell: bash
env:
  CARGO_INCREMENTAL: "0"
jobs:
  static-checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      - run: bash .ci/lint
      - run: bash .ci/xtask verify
      # A build of the workspace enables all of the library's features.
      - run: cargo clippy --locked -p mainstay-embed -- -D warnings
      - run: bash .ci/deny
        env:
          MAINSTAY_REQUIRE_DENY: "1"

  basic-tests:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - run: bash .ci/test basic
      - run: bash .ci/shared-libraries
      - run: bash .ci/sim

  tests-with-tools:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests install Debian packages, and create namespaces, mounts and cgroups. The volume gives
    # the members an ordinary file system instead of an overlay.
    container:
      image: rust:bookworm
      options: --privileged --init --cgroupns=host --shm-size=2g --volume /tmp
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
        with:
          go: "true"
      - run: bash .ci/test tools
      - run: bash .ci/upstream --quick

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: rust:bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
        with:
          go: "true"
      - run: bash .ci/tools
      - run: bash .ci/test packages

  minimum-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - name: Select the version in Cargo.toml
        run: |
          version=$(grep '^rust-version' Cargo.toml | cut -d'"' -f2)
          echo "RUSTUP_TOOLCHAIN=$version" >>"$GITHUB_ENV"
      - uses: ./.github/actions/setup
      - run: cargo check --locked --workspace --all-targets

  compose:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    env:
      COMPOSE_FILE: deploy/compose.yaml
      MAINSTAY_PROFILE: dev
    steps:
      - uses: actions/checkout@v5
      - run: docker compose up --build --wait
      - run: docker compose exec -T etcd1 etcdctl put greeting hello
      - run: docker compose exec -T etcd2 etcdctl get greeting | grep -x hello
      - if: failure()
        run: docker compose logs

  development-container:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: devcontainers/ci@v0.3
        with:
          push: never
          runCmd: go version && bash .ci/lint && cargo test --locked -p mainstay-types

  macos:
    runs-on: macos-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      # With `--keep-going`, the result does not depend on which crate is compiled first.
      - name: Expect one compile error, which points to the container
        run: |
          cargo check --locked --workspace --keep-going --color never 2>&1 | tee check.log || true
          grep '^error' check.log | grep -v 'could not compile .mainstay-types. ' >errors.log
          test "$(wc -l <errors.log)" -eq 1
          grep -i container errors.log
