#!/bin/sh
# Build the sdist and the wheel into dist/, and check their files. Install the wheel in an empty
# environment, and run the first program of the README. PYTHON is the interpreter.
set -eu
cd "$(dirname "$0")/.."
python=${PYTHON:-python3}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

"$python" -m venv "$work/build"
"$work/build/bin/pip" install --quiet --disable-pip-version-check build twine
rm -rf dist
"$work/build/bin/python" -m build --outdir dist . >"$work/build.log" 2>&1 ||
  { cat "$work/build.log" >&2; exit 1; }
"$work/build/bin/twine" check --strict dist/*

# The wheel has the files of git in raftify/, and no others.
git ls-files raftify | sort >"$work/expected"
"$python" -c 'import sys, zipfile; print(*zipfile.ZipFile(sys.argv[1]).namelist(), sep="\n")' \
  dist/*.whl | grep -v '[.]dist-info/' | sort | diff "$work/expected" -

# The sdist has all files of git, except the settings of CI.
git ls-files | grep -v '^[.][a-z]*/' | sort >"$work/expected"
tar -tzf dist/*.tar.gz | cut -d/ -f2- | grep -vx PKG-INFO | sort | diff "$work/expected" -

"$python" -m venv "$work/user"
"$work/user/bin/pip" install --quiet --disable-pip-version-check --only-binary :all: dist/*.whl
awk '/^```$/ { if (inside) exit } inside { print } /^```python$/ { inside = 1 }' README.md \
  >"$work/first.py"
cd "$work"
user/bin/python first.py
user/bin/python first.py | grep "before: pear"
user/bin/raftify-cli describe metadata logs/1
echo "the package works"
