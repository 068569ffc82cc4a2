"""The register checker detects lost writes, stale reads and values that were never written."""

from __future__ import annotations

import pytest

from tests.robustness.load.register_checker import RegisterChecker

pytestmark = pytest.mark.slow


def written(*values: str, unknown: tuple[str, ...] = ()) -> RegisterChecker:
    """Return a checker after sequential writes of `values`."""
    expected = RegisterChecker()
    for time, value in enumerate(values):
        expected.begin("k", value)
        if value not in unknown:
            expected.acknowledge("k", value, time, time + 0.5)
    return expected


def is_wrong_read(expected: RegisterChecker, found: str | None) -> bool:
    with expected.reading("k") as read:
        read.check(found)
    return bool(expected.wrong)


@pytest.mark.parametrize(
    ("values", "unknown", "found", "is_wrong"),
    [
        ("", "", None, False),
        ("a", "", "a", False),
        ("a", "", None, True),
        ("ab", "", "b", False),
        ("ab", "", "a", True),
        ("ab", "", "z", True),
        ("ab", "b", "a", False),
        ("ab", "b", "b", False),
        ("ab", "a", "a", False),  # a write of unknown outcome may take effect late
        ("abc", "b", "a", True),
    ],
)
def test_read_after_sequential_writes(
    values: str, unknown: str, found: str | None, is_wrong: bool
) -> None:
    assert is_wrong_read(written(*values, unknown=tuple(unknown)), found) is is_wrong


def test_concurrent_writes_can_take_effect_in_any_order() -> None:
    for found in ("a", "b"):
        expected = RegisterChecker()
        expected.begin("k", "a")
        expected.begin("k", "b")
        expected.acknowledge("k", "a", 0, 2)
        expected.acknowledge("k", "b", 1, 3)
        assert not is_wrong_read(expected, found)
        expected.begin("k", "c")
        expected.acknowledge("k", "c", 2.5, 4)
        assert is_wrong_read(expected, found) is (found == "a")


def test_read_can_return_any_value_during_its_execution() -> None:
    for found in ("a", "b", "c"):
        expected = written("a")
        with expected.reading("k") as read:
            for time, value in ((5, "b"), (6, "c")):
                expected.begin("k", value)
                expected.acknowledge("k", value, time, time + 0.5)
            read.check(found)
        assert not expected.wrong
    assert is_wrong_read(expected, "b")
