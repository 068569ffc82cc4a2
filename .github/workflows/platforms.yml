# The supported systems and Python versions; see docs/guides/installation.md. Nothing is published.
name: platforms

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
        cell: ["3.11-lowest", "3.12", "3.13", "3.14-newest"]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    env:
      CELL: ${{ matrix.cell }}
    steps:
      # The tests compare files with expected output.
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: cell
        run: echo "python=${CELL%-*}" >> "$GITHUB_OUTPUT"
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ steps.cell.outputs.python }}
      - run: PYTHON=python scripts/matrix.sh "$CELL"

  release:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: make release-check
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist
          if-no-files-found: error
