#!/bin/sh
# Build the sdist and the wheel of each distribution into dist/, and check their files. Install each
# wheel in an empty environment, and run the first program of its README. PYTHON is the interpreter.
set -eu
cd "$(dirname "$0")/.."
python=${PYTHON:-python3}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# build FOLDER PACKAGE NAME: build dist/NAME-*. Its wheel has the files of git in PACKAGE, no others.
build() {
  "$work/build/bin/python" -m build --outdir dist "$1" >"$work/build.log" 2>&1 ||
    { cat "$work/build.log" >&2; exit 1; }
  "$work/build/bin/twine" check --strict dist/"$3"-*
  git -C "$1" ls-files "$2" | sort >"$work/expected"
  "$python" -c 'import sys, zipfile; print(*zipfile.ZipFile(sys.argv[1]).namelist(), sep="\n")' \
    dist/"$3"-*.whl | grep -v '[.]dist-info/' | sort | diff "$work/expected" -
}

# check_sdist NAME: the sdist has the files in the standard input, and no others.
check_sdist() {
  sort >"$work/expected"
  tar -tzf dist/"$1"-*.tar.gz | cut -d/ -f2- | grep -vx PKG-INFO | sort | diff "$work/expected" -
}

# install FOLDER README: create FOLDER with an environment that has the wheels which are built so
# far, and with the first program of README.
install() {
  "$python" -m venv "$1/user"
  "$1/user/bin/pip" install --quiet --disable-pip-version-check --only-binary :all: dist/*.whl
  awk '/^```$/ { if (inside) exit } inside { print } /^```python$/ { inside = 1 }' "$2" >"$1/first.py"
}

"$python" -m venv "$work/build"
"$work/build/bin/pip" install --quiet --disable-pip-version-check build twine
rm -rf dist

build . raftify raftify_py
# The sdist omits the settings of CI, and the add-ons.
git ls-files | grep -v -e '^[.][a-z]*/' -e '^addons/' | check_sdist raftify_py
install "$work/framework" README.md
(
  cd "$work/framework"
  user/bin/python -c 'import importlib.util as u; assert not u.find_spec("raftify_objects")'
  user/bin/python first.py
  user/bin/python first.py | grep "before: pear"
  user/bin/raftify-cli describe metadata logs/1
)

if [ -d addons/objects ]; then
  build addons/objects raftify_objects raftify_objects
  # hatchling adds the .gitignore of the checkout.
  { echo .gitignore; git -C addons/objects ls-files LICENSE README.md pyproject.toml protos raftify_objects; } |
    check_sdist raftify_objects
  install "$work/objects" addons/objects/README.md
  (
    cd "$work/objects"
    user/bin/python first.py >output
    cat output
    grep -q "A2 is taken" output
    user/bin/raftify-cli jobs list --help >/dev/null
  )
fi
echo "the packages work"
