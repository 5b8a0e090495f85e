name: Tests

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call: # for a tag, by release.yml

permissions:
  contents: read

# A new commit cancels the run of its pull request. Every push keeps its own run, so a failure points to its cause.
concurrency:
  group: test-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  default:
    name: Default and gate tiers (${{ matrix.shard }})
    runs-on: ubuntu-24.04
    # Above the timeout in .ci/run, which lets pytest report what hung.
    timeout-minutes: 100
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4]
    container:
      image: buildpack-deps:bookworm
      # Tests create network namespaces, kill processes whose orphans must be reaped, and keep KV in /dev/shm.
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run --shard ${{ matrix.shard }}/${{ strategy.job-total }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: durations-${{ matrix.shard }}
          path: build/test-durations.json
