# Pushing a vX.Y.Z tag publishes archives, Debian packages and an image, after each has run a job. Started by hand, the
# workflow builds and tests them, and publishes nothing. The work is done by `.ci/release`.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    name: Build and test on ${{ matrix.runner }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel, windows-2025]
    steps:
      - uses: actions/checkout@v4
      - name: The tag is the version
        if: github.event_name == 'push'
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: rustup toolchain install 1.100 --profile minimal --no-self-update && rustup default 1.100
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny@0.19.0
      - run: bash .ci/release build test
      - uses: actions/upload-artifact@v4
        with:
          name: files-${{ matrix.runner }}
          path: target/release-files
          if-no-files-found: error
      - name: Build and test the image
        if: runner.os == 'Linux'
        run: |
          bash .ci/release image
          docker save --output "image-$(uname -m).tar" "pilotman:$(uname -m)"
      - uses: actions/upload-artifact@v4
        if: runner.os == 'Linux'
        with:
          name: image-${{ matrix.runner }}
          path: image-*.tar
          if-no-files-found: error

  publish:
    name: Publish
    if: github.event_name == 'push'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          pattern: files-*
          path: target/release-files
          merge-multiple: true
      - uses: actions/download-artifact@v4
        with:
          pattern: image-*
          merge-multiple: true
      - name: Write the notes
        run: bash .ci/release notes "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME" > notes.md
      - name: Publish the image
        run: |
          # The name of an image must be in lower case.
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for machine in x86_64 aarch64; do
            docker load --input "image-$machine.tar"
            docker tag "pilotman:$machine" "$image-$machine"
            docker push "$image-$machine"
          done
          docker buildx imagetools create --tag "$image" "$image-x86_64" "$image-aarch64"
          printf '\nThe image:\n\n    docker pull %s\n' "$image" >> notes.md
      - name: Publish the files
        run: |
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "$GITHUB_REF_NAME" --notes-file notes.md \
            target/release-files/*
