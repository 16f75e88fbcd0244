name: Full test suite

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target: [test-all, test-frameworks, test-cuda, test-nccl2, test-versions, soak]
    # Network namespaces and FUSE need a privileged container.
    container:
      image: python:3.11-bookworm
      options: --init --privileged --shm-size 4g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Some tests compare costs with those of an earlier release.
          persist-credentials: false
      - name: Install the programs that the tests use
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install --yes --no-install-recommends chromium chromium-driver prometheus \
            iproute2 iptables nftables fuse libfuse2
      - run: make setup
        env:
          PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      - run: make ${{ matrix.target }}

  # This job uses the runner's own Docker, and pulls the real images.
  docker:
    name: make test-docker
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker info
      - run: make setup
        env:
          PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      - run: make test-docker
