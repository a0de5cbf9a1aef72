# A tag creates an unsigned draft release and a container image. A manual start on a branch publishes nothing.
# The signing key stays with the owner; see PUBLISHING.md.
name: Release
on:
  push:
    tags: ['v*']
  workflow_dispatch:
    inputs:
      allow-inconclusive:
        description: Images whose result may be inconclusive, separated by spaces
        type: string
permissions:
  contents: read
jobs:
  build:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - run: deploy/release-notes "$GITHUB_REF_NAME"
        if: github.ref_type == 'tag'
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: deploy/release "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME" --maintainer "$MAINTAINER"
        env:
          MAINTAINER: ${{ vars.MAINTAINER }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: dist
          path: dist
  # This is a job of its own, so that you can repeat it after an inconclusive result without building again.
  real-mirrors:
    needs: build
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: dist
      - run: tests/real-mirrors --binary dist/imirror-x86_64 --out real-mirrors --allow-inconclusive "$IMAGES"
        env:
          IMAGES: ${{ inputs.allow-inconclusive }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        if: ${{ !cancelled() }}
        with:
          name: real-mirrors
          path: real-mirrors
          overwrite: true
  publish:
    needs: real-mirrors
    runs-on: ubuntu-24.04
    permissions:
      contents: write # for the draft release
      packages: write # for the image
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      # Each artifact gets a directory with its name.
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
      - uses: docker/setup-qemu-action@ce360397dd3f832beb865e1373c09c0e9f86d70a # v4.0.0
        with:
          platforms: arm64
          cache-image: false
      - run: deploy/image dist imirror
      - run: deploy/github-release dist imirror real-mirrors/table.md
        if: github.ref_type == 'tag'
        env:
          GH_TOKEN: ${{ github.token }}
