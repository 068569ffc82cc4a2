#!/bin/sh
# scripts/find_python.sh VERSION: print a command for this version of CPython, such as 3.13. It is PYTHON or
# pythonVERSION if one of them fits. Otherwise it comes from conda-forge, with micromamba.
# The exit code is 3 if micromamba is needed and missing.
set -eu
cd "$(dirname "$0")/.."
version=$1
prefix=$PWD/build/python-$version

for python in "${PYTHON:-python3}" "python$version" "$prefix/bin/python"; do
  if "$python" -c "import ensurepip, sys; sys.exit(not sys.version.startswith('$version.'))" 2> /dev/null; then
    echo "$python"
    exit
  fi
done
if ! command -v micromamba > /dev/null; then
  echo "find_python: neither python$version nor micromamba is installed" >&2
  exit 3
fi
# Since 3.13, conda-forge also has builds without the GIL.
micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge \
  "python=$version" "python_abi=$version=*_cp$(echo "$version" | tr -d .)" >&2
echo "$prefix/bin/python"
