# Runs the longer tests, and finds advisories that are newer than the last change. This file has passed actionlint, but
# has never run on GitHub. No workflow signs a release: the key stays with the maintainer.
name: Weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  xtask:
    strategy:
      fail-fast: false
      matrix:
        arguments:
          - deny --advisories
          - test --long
          - test --lane newest
          - test --lane newest --e2e
          - test --lane operations
          - test --lane host release
    runs-on: ubuntu-latest
    timeout-minutes: 300
    # ci.yml gives the reasons for the container, the variables and the steps.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /lib/modules:/lib/modules:ro
    env:
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: cargo xtask ${{ matrix.arguments }}
