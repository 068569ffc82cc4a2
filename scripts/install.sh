#!/bin/sh
# scripts/install.sh VENV [--group NAME]: install this project, and a dependency group, into VENV.
# It creates VENV with the interpreter PYTHON if necessary. It uses uv if that is installed, because
# pip is much slower. It installs only wheels, so that it needs no compiler.
set -eu
cd "$(dirname "$0")/.."
venv=$1
shift
python=${PYTHON:-python3}

fail() {
  echo "install: $*" >&2
  exit 1
}

if [ ! -x "$venv/bin/python" ]; then
  "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
    fail "'$python' is not Python 3.11 or newer; select another one with: make PYTHON=python3.11"
  echo "install: creating $venv with $("$python" -V)"
  "$python" -m venv --without-pip "$venv"
fi

echo "install: raftify $*"
if command -v uv > /dev/null; then
  exec uv pip install --quiet --python "$venv" --only-binary :all: --editable . "$@"
fi

pip_install() {
  "$venv/bin/python" -m pip install --quiet --disable-pip-version-check --only-binary :all: "$@"
}

if ! "$venv/bin/python" -c 'import pip' 2> /dev/null; then
  "$venv/bin/python" -m ensurepip --default-pip > /dev/null ||
    fail "cannot install pip; on Debian and Ubuntu, install the package python3-venv"
fi
# Older releases do not know dependency groups.
pip_install 'pip>=25.1'
# Python compiles each module at its first import, and most modules are never imported.
pip_install --no-compile --editable . "$@"
