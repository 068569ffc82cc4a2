"""The walk with layouts finds the same objects as the forms, which have the classes.

To search with other examples, and 100 times as many, run:

    PLAIN_FACTOR=100 pytest --timeout 0 addons/objects/tests/values/test_plain.py
"""

from __future__ import annotations

import os
from collections import OrderedDict, deque
from dataclasses import dataclass, field
from typing import Annotated, Any, NamedTuple

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from addons.objects.tests.support.values.generated import Hint, Source, hints
from raftify_objects import StoredAs
from raftify_objects.values.codec import Codec, unpack
from raftify_objects.values.forms.basic import layouts_of
from raftify_objects.values.forms.classes import FieldsForm
from raftify_objects.values.plain import objects_in

FACTOR = int(os.environ.get("PLAIN_FACTOR", "1"))


class Point(NamedTuple):
    x: int


@dataclass
class Empty:
    pass


@dataclass
class Tree:
    left: Tree | None = None
    others: list[Tree] = field(default_factory=list)


def check_walk(hint: Any, value: Any) -> list[bool]:
    """Compare the walk with the form. Return for each object whether it is in a container."""
    codec = Codec(hint, "field")
    plain = unpack(codec.encode(value))
    layouts = layouts_of(codec.form)
    expected = []
    read = FieldsForm.read

    def note(form: FieldsForm, fields: Any, depth: int) -> Any:
        expected.append((id(fields), sorted(each.stored_name for each in form.attributes)))
        return read(form, fields, depth)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FieldsForm, "read", note)
        codec.form.read(plain, 0)
    found = [*objects_in(layouts, plain)]
    described = [(id(each.fields), sorted(layouts[each.position].parts)) for each in found]
    assert sorted(described) == sorted(expected)
    return [each.is_loose for each in found]


@pytest.mark.slow
@settings(
    max_examples=20 * FACTOR,
    derandomize=FACTOR == 1,
    database=None,
    suppress_health_check=list(HealthCheck),
)
@given(hints(depth=2), st.data())
def test_the_walk_finds_the_objects_that_a_form_reads(hint: Hint, data: st.DataObject) -> None:
    for _ in range(3):
        check_walk(hint.type, Source(data.draw).value(hint))


@pytest.mark.parametrize(
    ("hint", "value", "loose"),
    [
        (Tree, Tree(Tree(), [Tree(Tree())]), [False, False, True, True]),
        (Point | Empty, Empty(), [False]),
        (Annotated[Point, StoredAs("")] | Empty, Point(1), [False]),
        (Point | dict[str, int], {"x": 1}, []),
        (Point | dict[str, Point], {"x": Point(1)}, [True]),
        (list[Point] | set[Point] | None, {Point(1)}, [True]),
        (list[Point] | dict[Point, Empty], {Point(1): Empty()}, [True, True]),
        (OrderedDict[str, Point] | int, OrderedDict(a=Point(1)), [True]),
        (deque[Point], deque([Point(1)], maxlen=2), [True]),
        (tuple[dict[str, int], Point] | None, ({"x": 1}, Point(1)), [True]),
        (tuple[()] | Point, (), []),
        (Any, {"x": [{"x": 1}]}, []),
    ],
)
def test_an_object_in_a_container_is_loose(hint: Any, value: Any, loose: list[bool]) -> None:
    assert check_walk(hint, value) == loose


def test_the_walk_continues_with_the_changed_fields() -> None:
    layouts = layouts_of(Codec(Tree, "field").form)
    plain: dict[str, Any] = {"left": {"left": None}}
    for each in objects_in(layouts, plain):
        each.fields.pop("left")
        each.fields["visited"] = True
    assert plain == {"visited": True}
