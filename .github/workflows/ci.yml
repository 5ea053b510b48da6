name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  checks:
    runs-on: ubuntu-latest
    # As root on Debian, the script can install its packages. The tests create network namespaces.
    container:
      image: rust:1.95-bookworm
      options: --privileged
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade test and the API check build the last release from the history.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - run: bash .ci/run
