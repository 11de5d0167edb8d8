# Runs the soak tests and measures coverage, once a week. ci.yml explains the container's options.
name: Soak tests and coverage
on:
  schedule:
    - cron: "0 3 * * 6"
  workflow_dispatch:
permissions:
  contents: read
env:
  CARGO_INCREMENTAL: "0"
jobs:
  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:bookworm
      options: --privileged --init --cgroupns=host --shm-size=2g --volume /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          # The test of rolling upgrades builds an earlier commit.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          go: "true"
      # The excluded test needs cgroup v1, which hosted runners lack.
      - run: bash .ci/test soak -- --skip slow_request_is_attributed_to_cpu_limit
      - if: ${{ !cancelled() }}
        run: >-
          bash .ci/xtask evidence mixed-3.5 mixed-3.6 upstream-e2e upstream-common
          upstream-robustness upstream-storage upstream-apiserver planted-races library
      - if: failure()
        run: tail -n 100 target/evidence/*.log

  hosts:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:bookworm
      options: --privileged --init --cgroupns=host --shm-size=2g --volume /tmp
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
        with:
          go: "true"
      - run: bash .ci/hosts

  coverage:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:bookworm
      options: --privileged --init --cgroupns=host --shm-size=2g --volume /tmp
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
        with:
          go: "true"
      - run: rustup component add llvm-tools
      - run: bash .ci/coverage basic tools
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v5
        with:
          name: coverage
          if-no-files-found: error
          path: |
            target/coverage/html
            target/coverage/lcov.info
