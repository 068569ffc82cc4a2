#!/bin/sh
# Build the sdist and the wheels into dist/, install each wheel in an empty environment, and run the README's first
# program in a cluster of pure and compiled nodes. PYTHON is the interpreter.
set -eu
cd "$(dirname "$0")/.."
unset RAFTIFY_PURE_PYTHON RAFTIFY_COMPILED_DIR
python=${PYTHON:-python3}
work=$(mktemp -d)
nodes=
trap 'kill $nodes 2>/dev/null || true; rm -rf "$work"' EXIT

scripts/wheels.sh

for wheel in dist/*.whl; do
  if [ -e "tests/releases/${wheel#dist/}" ]; then
    echo "release check: $wheel has the version of the previous release in tests/releases: increase it" >&2
    exit 1
  fi
  case $wheel in *-none-any.whl) kind=pure ;; *) kind=compiled ;; esac
  "$python" -m venv "$work/$kind"
  "$work/$kind/bin/pip" install --quiet --disable-pip-version-check --only-binary :all: "$wheel"
done

awk '/^```$/ { if (inside) exit } inside { print } /^```python$/ { inside = 1 }' README.md >"$work/counter.py"
cd "$work"
pure/bin/raftify-cli --version | grep -F "(pure Python)"
compiled/bin/raftify-cli --version | grep -F "(compiled)"
RAFTIFY_PURE_PYTHON=1 compiled/bin/raftify-cli --version | grep -F "(pure Python)"
for node in compiled:7171 compiled:7172 pure:7173; do
  port=${node#*:}
  "${node%:*}/bin/python" counter.py "127.0.0.1:$port" >"$port.txt" 2>&1 &
  nodes="$nodes $!"
done
attempts=0
until [ "$(grep -l "the count is" ./*.txt | wc -l)" -eq 3 ]; do
  attempts=$((attempts + 1))
  [ "$attempts" -lt 60 ] || { cat ./*.txt >&2; exit 1; }
  sleep 1
done
pure/bin/raftify-cli describe metadata data/127.0.0.1:7171
echo "release check passed"
