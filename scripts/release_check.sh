#!/bin/sh
# Build the sdist and the wheel into dist/, install the wheel in an empty environment, and run the README's
# counter in three processes. PYTHON is the interpreter.
set -eu
cd "$(dirname "$0")/.."
python=${PYTHON:-python3}
work=$(mktemp -d)
nodes=
trap 'kill $nodes 2>/dev/null || true; rm -rf "$work"' EXIT

"$python" -m venv "$work/build"
"$work/build/bin/pip" install --quiet --disable-pip-version-check build twine
rm -rf dist
"$work/build/bin/python" -m build --outdir dist . >"$work/build.log" 2>&1 || { cat "$work/build.log" >&2; exit 1; }
"$work/build/bin/twine" check --strict dist/*

"$python" -m venv "$work/user"
"$work/user/bin/pip" install --quiet --disable-pip-version-check --only-binary :all: dist/*.whl

awk '/^```$/ { if (inside) exit } inside { print } /^```python$/ { inside = 1 }' README.md >"$work/counter.py"
cd "$work"
for port in 7171 7172 7173; do
  user/bin/python counter.py "127.0.0.1:$port" >"$port.txt" 2>&1 &
  nodes="$nodes $!"
done
attempts=0
until [ "$(grep -l "the count is" ./*.txt | wc -l)" -eq 3 ]; do
  attempts=$((attempts + 1))
  [ "$attempts" -lt 60 ] || { cat ./*.txt >&2; exit 1; }
  sleep 1
done
user/bin/raftify-cli describe metadata data/127.0.0.1:7171
echo "release check passed"
