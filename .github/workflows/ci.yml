name: CI

on:
  push:
    branches: [main]
  pull_request:
  # release.yml runs the same tests on a tag.
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        shard: [1/3, 2/3, 3/3]
    # .ci/run installs Debian's packages, and only as root. The tests create network namespaces (--privileged), and wait for orphaned
    # processes to disappear (--init).
    container:
      image: node:26-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # .ci/run installs Kubernetes and actionlint from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run --shard ${{ matrix.shard }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: output-${{ strategy.job-index }}
          path: .test-output
          include-hidden-files: true
