#!/bin/sh
# Create build/other-python for the long test with two Python versions: an environment with Python 3.14
# if PYTHON is 3.11, and otherwise with 3.11. If no such interpreter can be found, the test is skipped.
set -eu
cd "$(dirname "$0")/.."
version=$("${PYTHON:-python3}" -c 'import sys; print("3.14" if sys.version_info < (3, 12) else "3.11")')
python=$(scripts/find_python.sh "$version") || exit $(($? != 3))
PYTHON=$python scripts/setup.sh build/other-python run
