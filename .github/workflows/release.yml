# A tag such as v1.0.0 builds the archives and wheels, signs them, and attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag is the workspace's version
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - run: scripts/release.sh
      - uses: actions/upload-artifact@v4
        with:
          name: archives
          path: target/dist/
          if-no-files-found: error

  publish:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      # For keyless signing. The build job runs the dependencies' build scripts, so it gets neither.
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: archives
      - run: sha256sum --check ./*.sha256
      - uses: actions/attest-build-provenance@v2
        with:
          subject-path: |
            neuroshard-*.tar.gz
            neuroshard-*.whl
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./neuroshard-*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
