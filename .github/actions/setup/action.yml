name: Set up
description: Installs Rust and micromamba, and restores the job's compiled dependencies.
inputs:
  languages:
    description: Whether to install the languages of upstream etcd and of the tested clients.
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
    - if: inputs.languages == 'true'
      uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache-dependency-path: crates/**/go.sum
    - if: inputs.languages == 'true'
      run: |
        prefix=$RUNNER_TEMP/languages
        micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
          openjdk=25 maven=3.10 nodejs=26 python=3.15
        echo "$prefix/bin" >>"$GITHUB_PATH"
      shell: bash
