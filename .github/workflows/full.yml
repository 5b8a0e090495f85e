name: Full tests

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: full-${{ github.ref }}

jobs:
  slow:
    name: Slow tier (${{ matrix.shard }})
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14]
    container:
      image: buildpack-deps:bookworm
      # As in test.yml. The volume is for the test cluster: containerd cannot mount overlays on an overlay.
      options: --privileged --init --shm-size 8g --volume /var/tmp
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: ./scripts/setup --full --system
      - run: ./scripts/test --slow --shard ${{ matrix.shard }}/${{ strategy.job-total }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: durations-${{ matrix.shard }}
          path: build/test-durations.json

  disturbed:
    name: Default and gate tiers with a fresh seed, pauses and a busy loop
    runs-on: ubuntu-24.04
    timeout-minutes: 160
    container:
      image: buildpack-deps:bookworm
      # As in test.yml.
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run --disturbed
        env:
          KEVLAR_SEED: ${{ github.run_number }}
