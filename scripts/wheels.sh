#!/bin/sh
# Build the sdist, the pure wheel and the compiled wheel for this platform into dist/. PYTHON is the interpreter.
# Both wheels are built from the sdist.
set -eu
cd "$(dirname "$0")/.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

"${PYTHON:-python3}" -m venv "$work/build"
"$work/build/bin/pip" install --quiet --disable-pip-version-check build twine
rm -rf dist
for compiled in 0 1; do
  HATCH_BUILD_HOOKS_ENABLE=$compiled "$work/build/bin/python" -m build --outdir dist . >"$work/build.log" 2>&1 ||
    { cat "$work/build.log" >&2; exit 1; }
done
"$work/build/bin/twine" check --strict dist/*
