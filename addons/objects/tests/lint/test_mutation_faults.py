"""The deliberate faults of the add-on match the source and its page "Guarantees"."""

from __future__ import annotations

from addons.objects.scripts.mutation.run import OBJECTS
from tests.lint.test_mutation_faults import check_promises, check_sources, check_tests


def test_each_fault_matches_the_source() -> None:
    check_sources(OBJECTS)


def test_each_promise_has_a_fault() -> None:
    check_promises(OBJECTS, "addons/objects/docs/guarantees.md")


def test_the_tests_of_each_fault_exist() -> None:
    check_tests(OBJECTS)
