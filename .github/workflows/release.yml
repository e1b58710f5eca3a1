# Builds the release for a tag such as v0.6.0, and attaches it to a draft on the repository's page of releases.
# The secret RELEASE_SIGNING_KEY must hold a GnuPG private key, armoured and without a passphrase.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # Programs that are built on Debian 12 also run on newer systems.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml ||
            { echo "the tag $GITHUB_REF_NAME does not match the version in Cargo.toml" >&2; exit 1; }
      # The dependencies' build scripts run before the key is on the machine.
      - run: make deb-tools release release-arm64
      - name: Pack and sign
        env:
          KEY: ${{ secrets.RELEASE_SIGNING_KEY }}
        run: |
          printenv KEY | gpg --batch --import
          make dist AMD64_FROM=target/release ARM64_FROM=target/aarch64-unknown-linux-gnu/release
          tar -C target/dist -czf target/dist/apt-repository.tar.gz apt
          rm -r target/dist/apt
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/dist

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "BrickFS ${GITHUB_REF_NAME#v}" ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
