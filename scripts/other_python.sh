#!/bin/sh
# Create build/other-python for the long tests with other versions: an environment with Python 3.14
# if PYTHON is 3.11, and otherwise with 3.11. If no such interpreter can be found, the test is skipped.
set -eu
cd "$(dirname "$0")/.."
version=$("${PYTHON:-python3}" -c 'import sys; print("3.14" if sys.version_info < (3, 12) else "3.11")')
python=$(scripts/find_python.sh "$version") || exit $(($? != 3))
PYTHON=$python scripts/setup.sh build/other-python run

# The tests of the types also run in that environment, with the newest pydantic. The oldest supported
# pydantic gets a separate folder. It is for Python 3.11, because it has no wheel for 3.14.
install() {
  build/other-python/bin/python -m pip install --quiet --disable-pip-version-check --no-compile \
    --only-binary :all: --upgrade "$@"
}
install pytest 'pydantic[email]<3'
install --target build/oldest-pydantic --python-version 3.11 \
  "$(sed -n 's/^pydantic = \["pydantic>=\([0-9.]*\),.*/pydantic[email]==\1/p' pyproject.toml)"
