# Builds a real release for arm64 from upstream's downloads, and tests its Kubernetes. The other workflows use stand-ins for x86-64.
name: Conformance

on:
  schedule:
    - cron: "43 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  arm64:
    runs-on: ubuntu-24.04-arm
    # The suite takes about two hours.
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      # test/install-programs would fail here, because conda-forge has no Kubernetes for ARM.
      - name: Install the programs
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends busybox-static debian-archive-keyring debootstrap nftables systemd-container
          sudo modprobe --all br_netfilter overlay
          go install sigs.k8s.io/hydrophone@v0.8.0
          npm ci
      # The build signs with a key of its own, since this release is never published.
      - run: npm run release -- --arch arm64
      - name: Smoke test
        run: sudo env "PATH=$PATH" "TEST_RELEASE=$PWD/release" npm test -- system/smoke
      # These are the commands of docs/kubernetes.md.
      - name: Start three boxes
        run: |
          docker build --tag trivet --file release/Containerfile release
          docker run --detach --name shop --privileged --volume shop:/data --publish 127.0.0.1:6443:6443 trivet
          docker exec shop trivet status --wait kubernetes --timeout 5m
          docker exec shop trivet kubeconfig --server https://127.0.0.1:6443 > "$RUNNER_TEMP/kubeconfig"
      - name: Conformance suite
        run: |
          mkdir results
          hydrophone --kubeconfig "$RUNNER_TEMP/kubeconfig" --conformance --output-dir results
      - name: Collect the logs
        if: failure()
        run: |
          mkdir -p results
          sudo tar --create --gzip --file results/smoke.tar.gz --ignore-failed-read .test-output
          docker exec shop sh -c 'tar --create --gzip /data/node-*/log/*.log' > results/boxes.tar.gz || true
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: conformance
          path: |
            results
            configs/*.lock.json
