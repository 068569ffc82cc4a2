"""ADDR and the names in the commands of the add-on."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cli import test_profile as framework
from tests.cli.test_profile import profile  # noqa: F401 - a fixture

pytestmark = pytest.mark.usefixtures("profile")


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("describe tables c", {"addresses": ["c:7171"]}),
        ("describe tables .", {"addresses": ["."]}),
        ("jobs retry mail:17", {"names": ["mail:17"]}),
        ("jobs drop --json -- mail:17", {"names": ["mail:17"]}),
        ("jobs drop c:1 -- mail:17", {"addresses": ["c:1"], "names": ["mail:17"]}),
        ("jobs retry c:1 -- mail-17", {"addresses": ["c:1"], "names": ["mail-17"]}),
        ("jobs drop -- --json", {"names": ["--json"]}),
        ("jobs retry --all c:1", {"addresses": ["c:1"], "names": []}),
        ("jobs drop c:1 --function=mail", {"addresses": ["c:1"], "names": []}),
    ],
)
def test_the_address_is_optional(profile: Path, command: str, expected: dict[str, object]) -> None:  # noqa: F811
    framework.test_the_address_is_optional(profile, command, expected)


@pytest.mark.parametrize(
    ("command", "subject"),
    [
        ("jobs retry mail:17 mail-18", "a job"),
        ("jobs drop mail:17 mail-18", "a job"),
        ("jobs drop mail:17 mail:18", "a job"),
    ],
)
def test_a_name_that_can_be_the_address_is_refused(
    command: str, subject: str, capsys: pytest.CaptureFixture[str]
) -> None:
    framework.test_a_name_that_can_be_the_address_is_refused(command, subject, capsys)


def test_an_option_among_the_names_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    command = "jobs drop a:1 -- mail-17 --cluster-id=bank"
    framework.test_an_option_among_the_names_is_refused(command, capsys)
