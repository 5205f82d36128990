name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      folders: ${{ steps.list.outputs.folders }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # One job for each folder of the system tier, and one for the long forms.
      - id: list
        working-directory: test/system
        run: echo "folders=$(jq --null-input --compact-output '$ARGS.positional' --args -- */ long)" >> "$GITHUB_OUTPUT"

  system:
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        folder: ${{ fromJSON(needs.list.outputs.folders) }}
    container:
      image: node:26-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: test/install-programs all && npm ci && npm test -- system/${{ matrix.folder }}
        env:
          # The test files of a folder share one release and one image.
          TEST_BUILDS: /tmp/builds
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: output-${{ strategy.job-index }}
          path: .test-output
          include-hidden-files: true
