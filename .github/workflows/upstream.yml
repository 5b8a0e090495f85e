# Fails when a new SGLang release changes something that SGLang-Kevlar depends on. docs/guides/upgrade-sglang.md says what to do.
name: New SGLang releases

on:
  schedule:
    - cron: "41 5 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: upstream-${{ github.ref }}

jobs:
  watch:
    name: Check new releases
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: ./scripts/setup
      - run: .venv/bin/python scripts/watch_upstream.py --reports "$RUNNER_TEMP/reports"
      - name: Show the reports in the job summary
        if: ${{ !cancelled() }}
        run: |
          shopt -s nullglob
          for report in "$RUNNER_TEMP"/reports/*.md; do cat "$report" >>"$GITHUB_STEP_SUMMARY"; done
