# Runs each fuzz target for ten minutes, once a week.
name: Fuzz
on:
  schedule:
    - cron: "0 3 * * 0"
  workflow_dispatch:
permissions:
  contents: read
env:
  CARGO_INCREMENTAL: "0"
jobs:
  fuzz:
    runs-on: ubuntu-latest
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      - run: bash .ci/fuzz
      - if: failure()
        uses: actions/upload-artifact@v5
        with:
          name: failing-inputs
          path: fuzz/artifacts
