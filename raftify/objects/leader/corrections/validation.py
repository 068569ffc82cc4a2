"""Checks the value of a correction with the limits and validators of its class.

A validator can also *normalize* a value. For example, one returns `email.lower()`, and a unique
index relies on that. A stored "ANN@a" would be a second record for "ann@a", which no lookup finds.

The result of the validators cannot be stored instead, because the operator edits a record to which
they have already been applied. One that converts euros to cents would turn the stored 200 into
20,000. So the validators run twice. If the first run changes a field and the second one does not,
the result is the normal form of that field, and the correction must have it.

Invariants:

- A check never changes the value.
- A field needs no normal form if the stored record lacks it, too. A command has then assigned such
  a value, so the program allows it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from raftify.errors import ConfigError, MalformedMessage
from raftify.objects.values.codec import Codec
from raftify.objects.values.forms.basic import IS_FROM_JSON, Form, Mismatch
from raftify.objects.values.forms.classes import Purpose
from raftify.objects.values.json.text import Json, dump_json
from raftify.objects.values.json.writer import write_untyped
from raftify.objects.values.shape import Field


def validate(field: Field, value: object, old: bytes | None) -> None:
    """Raise Mismatch unless the class accepts `value` in place of the record `old`."""
    form = _form_of_argument(field)
    plain = form.write(value, 0)
    form.read(plain, 0)
    wanted = _normal_forms(form, plain)
    if wanted and old is not None:
        with suppress(MalformedMessage, Mismatch):  # a damaged record can be replaced
            for path in _normal_forms(form, form.write(field.codec.decode(old), 0)):
                wanted.pop(path, None)
    if wanted:
        path = min(wanted)
        raise Mismatch(
            f"the class would change it to {dump_json(wanted[path]):.1000}: write that value"
        ).inside(path)


def _form_of_argument(field: Field) -> Form:
    """Return the form of an argument with the hint of `field`, or raise Mismatch."""
    try:
        form = Codec(field.codec.hint, field.codec.place, Purpose.ARGUMENT).form
    except ConfigError as error:
        raise Mismatch(
            f"the class cannot check it, because it cannot be an argument ({error}). Change the "
            "record with a command"
        ) from None
    if field.default is not None:
        form.allow_default(field.codec.decode(field.default))
    return form


def _normal_forms(form: Form, plain: Any) -> dict[str, Json]:
    """Return the normal form of each part of `plain` that does not have it, by its path."""
    token = IS_FROM_JSON.set(True)  # `read` then returns the result of the validators
    try:
        once = form.write(form.read(plain, 0), 0)
        twice = form.write(form.read(once, 0), 0)
    except Mismatch:  # the validators refuse their result, so there is no normal form
        return {}
    finally:
        IS_FROM_JSON.reset(token)
    return dict(_normalized_parts(write_untyped(plain), write_untyped(once), write_untyped(twice)))


def _normalized_parts(
    given: Json, once: Json, twice: Json, path: str = ""
) -> Iterator[tuple[str, Json]]:
    """Yield the path and the result of each part that only the first run has changed."""
    are_objects = type(given) is type(once) is type(twice) is dict
    if are_objects and given.keys() == once.keys() == twice.keys():
        for name in given:
            yield from _normalized_parts(given[name], once[name], twice[name], f"{path}.{name}")
    elif given != once and once == twice:
        yield path, once
