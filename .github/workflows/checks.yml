# Runs .ci/run. This workflow has been checked with actionlint, but has not run on GitHub.
name: checks

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
    inputs:
      stages:
        description: The arguments of .ci/run.
        type: string
        default: ""

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: debian:12
      # The tests create network namespaces, fill shared memory and leave orphans.
      options: --privileged --shm-size=4g --init
    steps:
      - name: Install git, without which the checkout has no history
        run: apt-get update -qq && apt-get install -y -qq git ca-certificates
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The tests build earlier releases from their commits.
          persist-credentials: false
      - run: git config --system --add safe.directory "$PWD"
      - if: inputs.stages == 'release'
        uses: mamba-org/setup-micromamba@v3
      - name: Run the stages
        env:
          STAGES: ${{ inputs.stages }}
        run: .ci/run ${STAGES:+"$STAGES"}
