#!/bin/sh
# scripts/matrix.sh CELL [ARGS...]: run the README's programs and `make test-fast ARGS=...` in the new
# environment build/matrix/CELL. CELL is a Python version, such as 3.12. With 3.11-lowest, the dependencies
# and extras have the lowest versions that pyproject.toml allows. Otherwise, as with 3.14-newest, they have
# the newest ones. scripts/find_python.sh selects the interpreter.
set -eu
cd "$(dirname "$0")/.."
case ${1:-} in
  3.1[0-9] | 3.1[0-9]-lowest | 3.1[0-9]-newest) cell=$1 && shift ;;
  *) echo "usage: scripts/matrix.sh 3.11-lowest|3.12|3.13|3.14-newest [ARGS...]" >&2; exit 2 ;;
esac
venv=build/matrix/$cell
base=$(scripts/find_python.sh "${cell%-*}")
"$base" -m venv --clear "$venv"
python=$venv/bin/python
[ -d "$venv/bin" ] || python=$venv/Scripts/python.exe

install() {
  "$python" -m pip install --quiet --disable-pip-version-check --no-compile --only-binary :all: "$@"
}
install --editable '.[dev]'
if [ "${cell#*-}" = lowest ]; then
  # A second step, because no release of gRPC's tools for the tests accepts both of our lower bounds
  # for grpcio and protobuf.
  "$python" -m scripts.lowest_versions > "$venv/lowest.txt"
  install --no-warn-conflicts --requirement "$venv/lowest.txt"
  install --no-deps "$(sed -n 's/^grpcio==/grpcio-health-checking==/p' "$venv/lowest.txt")"
fi
touch "$venv/.installed-dev"
"$python" -V
"$python" -m pip freeze | grep -iE '^(cryptography|grpcio|lmdb|msgspec|protobuf|pydantic)=='

"$python" -m pytest -q tests/docs/test_readme.py tests/examples/test_three_nodes.py
if [ "$(uname)" = Linux ]; then
  make test-fast VENV="$venv" ARGS="$*"
else
  # Many other tests use functions of Linux.
  "$python" -m examples.demo
  "$python" -m pytest -q -n auto -m "not long and not real and not randomized" tests/core "$@"
fi
