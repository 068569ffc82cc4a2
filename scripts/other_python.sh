#!/bin/sh
# Create build/other-python for the long test with two Python versions: an environment with Python 3.13
# if PYTHON is 3.11, and otherwise with 3.11. A missing interpreter comes from conda-forge, with micromamba.
set -eu
cd "$(dirname "$0")/.."
version=$("${PYTHON:-python3}" -c 'import sys; print("3.13" if sys.version_info < (3, 12) else "3.11")')
python=python$version

if ! "$python" -c 'import ensurepip' 2> /dev/null; then
  python=$PWD/build/conda-python/bin/python$version
  if [ ! -x "$python" ]; then
    if ! command -v micromamba > /dev/null; then
      echo "other_python: neither python$version nor micromamba is installed; the test will be skipped" >&2
      exit 0
    fi
    micromamba create --quiet --yes --prefix "$PWD/build/conda-python" --channel conda-forge "python=$version"
  fi
fi
PYTHON=$python scripts/setup.sh build/other-python run
