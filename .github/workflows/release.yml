# Builds, tests and signs a release, and attaches its files to a draft on GitHub. docs/release.md has the steps around it.
#
# The jobs are separate so that each has only what it needs. The tests, which run many other people's programs as root, get neither the
# release key nor a token that can write. Only the last job can write to the repository, and it runs no code of the project.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

jobs:
  # This fails within seconds on a mistake that would otherwise show only after the tests.
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: The tag matches package.json
        run: |
          version=$(jq --raw-output .version package.json)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but package.json has the version $version."
            exit 1
          fi
      - name: The release key is set
        env:
          HAS_KEY: ${{ secrets.RELEASE_KEY != '' }}
        run: |
          if [ "$HAS_KEY" != true ]; then
            echo "::error::The secret RELEASE_KEY is not set. See docs/release.md."
            exit 1
          fi

  test:
    needs: check
    permissions:
      contents: read
    uses: ./.github/workflows/ci.yml

  build:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: read
    container: node:26-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: npm ci --ignore-scripts
      # With --key, a missing or unusable key is an error. Without it, the build would create a key of its own.
      - name: Build and sign
        env:
          RELEASE_KEY: ${{ secrets.RELEASE_KEY }}
        run: |
          (umask 077; printenv RELEASE_KEY > /tmp/release.key)
          unset RELEASE_KEY
          trap 'rm /tmp/release.key' EXIT
          npm run release -- --key /tmp/release.key --url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
      - name: Verify the files, and run the packed program
        working-directory: release
        run: |
          openssl dgst -sha256 -verify release.key.pem -signature SHA256SUMS.sig SHA256SUMS
          sha256sum --check SHA256SUMS
          npx --yes ./trivet-*.tgz version
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: release
          if-no-files-found: error

  attach:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: release
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" release/* --draft --verify-tag --title "Trivet ${GITHUB_REF_NAME#v}" \
            --notes "[The changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md) describes this release."
