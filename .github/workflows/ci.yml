# Runs what must pass before a change lands. This file has passed actionlint, but has never run on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 150
    # xtask takes its packages from Debian 12, and the tests make namespaces, mounts and cgroups.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /lib/modules:/lib/modules:ro
    env:
      NETD_ADVISORIES: https://github.com/rustsec/advisory-db
      # The checkout belongs to the runner's user, and the container runs as root.
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v4
        with:
          # The tests build programs of the released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@1.95.0
        with:
          components: clippy, rustfmt
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run
