"""Optional dependencies: raftify works without them, and errors name the package to install."""

from __future__ import annotations

import subprocess
import sys

import pytest

import raftify.testing

pytestmark = pytest.mark.slow


def run_without(packages: str, code: str) -> subprocess.CompletedProcess[str]:
    """Run `code` in a process that cannot import `packages`, which are separated by spaces."""
    return subprocess.run(
        [
            sys.executable,
            "-c",
            f"import sys; sys.modules |= {dict.fromkeys(packages.split())}\n{code}",
        ],
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )


@pytest.mark.real
def test_raftify_works_without_optional_packages() -> None:
    done = run_without("pytest uvloop", "import raftify, raftify.testing, raftify.cli.main")
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.real
def test_the_import_loads_no_library_that_only_some_programs_need() -> None:
    code = "import raftify; print({'cryptography', 'msgspec', 'rich'} & sys.modules.keys())"
    assert run_without("pytest", code).stdout == "set()\n"


@pytest.mark.real
@pytest.mark.parametrize(
    ("package", "name", "remedy"),
    [
        ("pytest", "raftify.testing import StorageSuite", "raftify-py[testing]"),
        ("pytest", "raftify.testing import StateMachineSuite", "raftify-py[testing]"),
        ("time_machine", "raftify.testing import StateMachineSuite", "raftify-py[testing]"),
    ],
)
def test_the_error_names_the_package_to_install(package: str, name: str, remedy: str) -> None:
    done = run_without(package, f"from {name}")
    assert done.returncode == 1
    assert remedy in done.stderr.splitlines()[-1]


@pytest.mark.parametrize("name", raftify.testing.__all__)
def test_every_name_of_the_testing_package_can_be_imported(name: str) -> None:
    assert getattr(raftify.testing, name).__name__ == name


def test_an_unknown_name_of_the_testing_package() -> None:
    with pytest.raises(AttributeError, match="NoSuchSuite"):
        _ = raftify.testing.NoSuchSuite
