# On a vVERSION tag: builds a release, pushes the image and chart, attests the build provenance, and
# publishes the files.
#
# The environment `release` needs the variable IMAGE_REPOSITORY (such as registry.example/team), and
# the secrets REGISTRY_USER and REGISTRY_PASSWORD.
name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
env:
  CARGO_INCREMENTAL: "0"
jobs:
  build:
    runs-on: ubuntu-24.04
    environment: release
    timeout-minutes: 180
    # The compiler is pinned, so that the release is reproducible.
    container: rust:1.100.1-bookworm
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag matches the crate version
        run: test "$GITHUB_REF_NAME" = "v$(cargo pkgid --package mainstay-etcd | sed 's/.*[@#]//')"
      - name: Install the cross compiler
        run: |
          git config --global --add safe.directory "$PWD"
          apt-get update
          apt-get install -y gcc-aarch64-linux-gnu libc6-dev-arm64-cross
          rustup target add aarch64-unknown-linux-gnu
      - run: cargo xtask release --repository "${IMAGE_REPOSITORY:?}"
        env:
          IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
      - name: Extract the release notes from the changelog
        run: awk '/^## /{sections++; next} sections == 1' CHANGELOG.md >target/packages/notes.md
      - uses: actions/upload-artifact@v5
        with:
          name: release
          if-no-files-found: error
          path: |
            target/packages/release
            target/packages/notes.md

  # This is a separate job, so that build scripts of dependencies never have permission to publish.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      contents: write
      id-token: write
      attestations: write
    env:
      IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
    steps:
      - uses: actions/download-artifact@v6
        with:
          name: release
      - run: cd release && sha256sum --check SHA256SUMS
      - name: Push the image and the chart
        id: push
        env:
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          login=(--username "$REGISTRY_USER" --password-stdin "${IMAGE_REPOSITORY%%/*}")
          skopeo login "${login[@]}" <<<"$REGISTRY_PASSWORD"
          helm registry login "${login[@]}" <<<"$REGISTRY_PASSWORD"
          image=$(echo release/etcd-*-image.tar)
          tag=$(basename "${image#release/etcd-}" -image.tar)
          skopeo copy --all --preserve-digests --digestfile digest \
            "oci-archive:$image" "docker://$IMAGE_REPOSITORY/etcd:$tag"
          helm push release/etcd-*.tgz "oci://$IMAGE_REPOSITORY/charts"
          echo "digest=$(cat digest)" >>"$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@v3
        with:
          subject-checksums: release/SHA256SUMS
      - uses: actions/attest-build-provenance@v3
        with:
          subject-name: ${{ vars.IMAGE_REPOSITORY }}/etcd
          subject-digest: ${{ steps.push.outputs.digest }}
      - name: Publish the files
        run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --notes-file notes.md release/*
        env:
          GH_TOKEN: ${{ github.token }}
