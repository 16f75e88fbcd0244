# Builds and tests the files of a release. A maintainer publishes them; see CONTRIBUTING.md.
name: Release build

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: python:3.11-bookworm
      options: --init --shm-size 4g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make test-wheel dist sbom
      - name: Check that the tag matches the version
        run: test -f "dist/reknit-${GITHUB_REF_NAME#v}.tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist/
          if-no-files-found: error
