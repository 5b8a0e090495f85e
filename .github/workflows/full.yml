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
  list:
    name: List the parts
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: |
          names=$(./scripts/test --full --list)
          parts=$(jq --raw-input --null-input --compact-output '[inputs]' <<<"$names")
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  part:
    name: ${{ matrix.part }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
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
      - run: ./scripts/test --full "$PART"
        env:
          PART: ${{ matrix.part }}

  disturbed:
    name: Default tier with pauses and a busy loop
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
