"""The build of the API reference refuses a member without a task, and a garbled docstring."""

from __future__ import annotations

import inspect

import pytest

from raftify import AbstractStateMachine
from scripts.docs_site.docstrings import convert, invalid_items
from scripts.docs_site.tasks import by_task

pytestmark = pytest.mark.slow


def test_a_member_without_a_task_is_refused() -> None:
    assert by_task(["propose_many", "propose"])["Write"] == ["propose", "propose_many"]
    with pytest.raises(ValueError, match="new_call"):
        by_task(["propose", "new_call"])


def test_the_names_of_an_item_must_be_on_one_line() -> None:
    assert not invalid_items("Raises:\n    NoLeader, Overloaded: one\n        sentence.\n\nText.")
    text = "Raises:\n    ConfigError, NoLeader,\n    OutcomeUnknown: a reason.\n"
    assert invalid_items(text) == ["ConfigError, NoLeader,"]


def test_the_page_of_the_state_machine_describes_the_inherited_attributes() -> None:
    text = convert("class", "raftify.AbstractStateMachine", inspect.getdoc(AbstractStateMachine))
    attributes = text.partition("\nAttributes:\n")[2].rstrip()
    assert all(line.startswith("    ") for line in attributes.split("\n"))
    for base in AbstractStateMachine.__mro__:
        for name in inspect.get_annotations(base):
            assert f"    {name}: " in attributes
    assert not invalid_items(text)


def test_a_list_of_files_becomes_one_block() -> None:
    text = convert("module", "package", "Text.\n\na.py   first\n\nb/     second\n")
    assert text == "Text.\n\n.. code-block:: default\n\n    a.py   first\n\n    b/     second\n"


@pytest.mark.parametrize(
    ("path", "page"),
    [
        ("docs/reference/performance.md", "reference/performance"),
        ("`docs/reference/performance.md`", "reference/performance"),
        ("docs/reference/performance.md#limits", "reference/performance"),
    ],
)
def test_the_path_of_a_page_becomes_a_link(path: str, page: str) -> None:
    assert convert("method", "name", f"See {path}.") == f"See :doc:`/{page}`."


def test_an_exported_constant_has_its_comment() -> None:
    assert "No limit" in convert("data", "raftify.core.NO_LIMIT", str(int.__doc__))
