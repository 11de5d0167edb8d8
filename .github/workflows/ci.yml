# Runs the stages that `.ci/run` selects for a push or pull request, and all of them once a week.
# The jobs after `stages` need machines that `.ci/run` cannot provide.
name: CI
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "0 3 * * 5"
permissions:
  contents: read
concurrency:
  # A push must not replace a waiting one, whose files may select other stages.
  group: ci-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true
defaults:
  run:
    shell: bash
env:
  CARGO_INCREMENTAL: "0"
jobs:
  select-stages:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      stages: ${{ steps.select.outputs.stages }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      # The stages that are left out appear in the summary of the run.
      - id: select
        env:
          MAINSTAY_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
          IS_WEEKLY: ${{ github.event.schedule }}
        run: |
          stages=$(bash .ci/run --list ${IS_WEEKLY:+all} 2>>"$GITHUB_STEP_SUMMARY")
          echo "stages=$(jq -Rnc '[inputs]' <<<"$stages")" >>"$GITHUB_OUTPUT"

  stages:
    needs: select-stages
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.select-stages.outputs.stages) }}
        runner: [ubuntu-24.04]
        include:
          - { stage: readme, runner: ubuntu-24.04-arm }
          - { stage: workspace, runner: ubuntu-24.04-arm }
          - { stage: simulator, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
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
          languages: "true"
          cache-key: ${{ matrix.stage }}
      - run: bash .ci/run "$STAGE"
        env:
          STAGE: ${{ matrix.stage }}
          MAINSTAY_REQUIRE_DENY: "1"

  # Hosted runners lack cgroup v1. The variable is the label of a disposable Debian machine that has
  # it, and runs jobs as root. Without the variable, this job shows as skipped.
  kubeadm:
    needs: select-stages
    if: >-
      vars.KUBEADM_RUNNER && github.event_name != 'pull_request' &&
      contains(needs.select-stages.outputs.stages, 'hosts')
    runs-on: ${{ vars.KUBEADM_RUNNER }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
        with:
          languages: "true"
      - run: bash .ci/run kubeadm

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
