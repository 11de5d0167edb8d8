# Runs the long checks of `.ci/evidence.yaml` and measures coverage, once a week. Each check has its
# own job, because together they take far longer than one job may. ci.yml explains the container.
name: Long checks and coverage
on:
  schedule:
    - cron: "0 3 * * 6"
  workflow_dispatch:
permissions:
  contents: read
defaults:
  run:
    shell: bash
env:
  CARGO_INCREMENTAL: "0"
jobs:
  select-checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: rust:bookworm
      options: --privileged --init --cgroupns=host --shm-size=2g --volume /tmp
    outputs:
      checks: ${{ steps.select.outputs.checks }}
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
        with:
          languages: "true"
      - run: bash .ci/tools
      # The checks that need cgroup v1 are left out, and appear in the summary of the run.
      - id: select
        run: |
          checks=$(bash .ci/xtask evidence --list 2>>"$GITHUB_STEP_SUMMARY")
          echo "checks=$checks" >>"$GITHUB_OUTPUT"

  checks:
    needs: select-checks
    strategy:
      fail-fast: false
      max-parallel: 10
      matrix:
        check: ${{ fromJSON(needs.select-checks.outputs.checks) }}
    runs-on: ubuntu-24.04
    # A check should take at most about 100 minutes on two cores. The optimized build has taken up to 88.
    timeout-minutes: 240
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
          languages: "true"
      - run: bash .ci/tools
      - run: bash .ci/xtask evidence "$CHECK"
        env:
          CHECK: ${{ matrix.check }}
      - if: failure()
        run: tail -n 200 target/evidence/*.log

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
          languages: "true"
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
