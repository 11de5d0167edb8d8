name: Set up
description: Installs Rust and micromamba, and restores the job's compiled dependencies.
inputs:
  go:
    description: Whether to install Go, which builds upstream's clients and servers for the tests.
    default: "false"
  cache-key:
    description: Separates the caches of a matrix's jobs.
    default: ""
runs:
  using: composite
  steps:
    # In a container, the checkout belongs to another user.
    - run: git config --global --add safe.directory "$PWD"
      shell: bash
    # Installs the version in RUSTUP_TOOLCHAIN or rust-toolchain.toml.
    - run: rustup toolchain install --no-self-update
      shell: bash
    - uses: Swatinem/rust-cache@v2
      with:
        key: ${{ inputs.cache-key }}
        cache-on-failure: true
        save-if: ${{ github.ref == 'refs/heads/main' }}
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
        generate-run-shell: false
    - if: inputs.go == 'true'
      uses: actions/setup-go@v6
      with:
        go-version: "1.26"
        cache-dependency-path: crates/**/go.sum
