"""MethodJson: converts the arguments, the result and the exceptions of a method to JSON and back.

A caller in another language sends JSON. `encode_call` turns it into the bytes of an ordinary call,
so the same limits, validators and idempotency keys apply. For example:

    deposit = MethodJson(method)
    call = deposit.encode_call('{"account": "ann", "amount": "12.50"}')
    ...
    deposit.show_result(method.decode_result(result))     # '"112.50"'

A class can tell pydantic how to write it, for example to exclude the hash of a password. Only
pydantic can follow such instructions, so it writes each result whose hint has one.

Creating a `MethodJson` walks all types of the method, so keep it. It can be used by any thread.

Invariants:

- No constructor and no validator runs here. They run when the method's arguments are decoded,
  within its time limit. A serializer of a result does run here.
- The work for a text is limited like that for the bytes of a call (`forms/budget.py`). It can still
  take seconds, so a large text must not be converted on the event loop.
- An error names the argument, and never contains its value.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cached_property
from typing import Final, NamedTuple

from raftify.errors import ConfigError, RaftifyError
from raftify.errors.arguments import annotated_names
from raftify.objects.values.codec import Codec, unpack
from raftify.objects.values.forms.basic import ANY, Mismatch
from raftify.objects.values.forms.budget import MAX_VALUES, OverBudget
from raftify.objects.values.forms.classes import MISSING, Purpose
from raftify.objects.values.forms.pydantic_types import dump_with_pydantic
from raftify.objects.values.json.model import describe_type, type_of_form
from raftify.objects.values.json.reader import JsonReader
from raftify.objects.values.json.text import (
    Json,
    dump_json,
    has_more_values,
    invalid_field,
    longest_field,
    parse_json,
)
from raftify.objects.values.json.writer import JsonWriter, write_untyped
from raftify.objects.values.methods import Method, values_of_exception

#: The steps of the reader for one call. A value in a union or a dict needs more than one.
_MAX_STEPS: Final = 3 * MAX_VALUES


class Parameter(NamedTuple):
    """Describes a parameter for a listing.

    Attributes:
        type: such as `list[{sku: str, count: int}]`.
        default: the JSON text of the default. None if there is none, or if it has no JSON.
    """

    name: str
    type: str
    is_required: bool
    default: str | None


class MethodJson:
    """Converts the calls of one command or query."""

    def __init__(self, method: Method) -> None:
        self._method = method
        self._arguments = type_of_form(method.arguments)
        self._result_codec = Codec(method.returns, method.label, Purpose.RESULT)
        self._result = type_of_form(self._result_codec.form)

    def parameters(self) -> list[Parameter]:
        """Describe the parameters, in their order."""
        parameters = []
        for name, each in self._arguments.fields.items():
            default = None
            if each.default is not MISSING:
                default = dump_json(JsonWriter(uses_marks=True).write(each.type, each.default))
            text = describe_type(each.type, marks_defaults=True)
            parameters.append(Parameter(name, text, each.is_required, default))
        return parameters

    def returns(self) -> str:
        """Describe the type of the result."""
        note = " with serializers" if self._result_codec.has_serializers else ""
        return describe_type(self._result) + note

    def encode_call(self, arguments: str | bytes) -> bytes:
        """Return the bytes of the call, like `Method.encode_request`.

        Args:
            arguments: a JSON object with the arguments by name. An empty text means no arguments.

        Raises:
            ConfigError: the text is not JSON, is too large, or does not match the parameters.
        """
        text = arguments.encode(errors="surrogatepass") if isinstance(arguments, str) else arguments
        try:
            try:
                plain = self._read_arguments(text or b"{}")
            except OverBudget as error:
                raise _in_argument(error, longest_field(text, self._arguments.fields)) from None
            except RecursionError:
                raise Mismatch("the JSON has too many levels") from None
        except Mismatch as error:
            raise ConfigError(self._method.describe_invalid(error)) from None
        return self._method.encode_json_request(plain)

    def _read_arguments(self, text: bytes) -> dict[object, object]:
        if has_more_values(text, MAX_VALUES):
            raise OverBudget(
                f"a call can have at most {MAX_VALUES:,} items and fields: split it into several"
            )
        try:
            value = parse_json(text)
        except Mismatch as error:
            raise _in_argument(error, invalid_field(text, self._arguments.fields)) from None
        plain: dict[object, object] = JsonReader(_MAX_STEPS).read(self._arguments, value)
        return plain

    def show_result(self, value: object) -> str:
        """Return the JSON text of a value that `Method.decode_result` has returned.

        Raises:
            TypeError: the value would not return unchanged from JSON, or a serializer fails.
        """
        problem = f"the result of {self._method.label} has no JSON form"
        try:
            # This also precedes pydantic, which would write a NaN as null, for example.
            plain = self._result_codec.form.write(value, 0)
            shown = JsonWriter(uses_marks=False).write(self._result, plain)
        except Mismatch as error:
            raise TypeError(error.at(f"{problem}: result")) from None
        if not self._result_codec.has_serializers:
            return dump_json(shown)
        try:
            return self._serialize(value).decode()
        except Exception as error:  # noqa: BLE001 - a serializer can raise any
            raise TypeError(
                f"{problem}: its hint has a serializer, and pydantic raised "
                f"{type(error).__name__}. Try `TypeAdapter(hint).dump_json` with such a result"
            ) from None

    @cached_property
    def _serialize(self) -> Callable[[object], bytes]:
        return dump_with_pydantic(self._result_codec.hint)


def _in_argument(error: Exception, name: str) -> Mismatch:
    return Mismatch(str(error)).inside(f".{name}" if name else "")


def describe_size(arguments: str, names: Collection[str]) -> str:
    """Return a sentence about the largest argument, for the error of a request that is too large.

    This can run on the event loop, so it does not search a text with more items than a call allows.
    """
    text = arguments.encode(errors="surrogatepass")
    name = longest_field(text, names) if sum(map(text.count, b",[{")) <= MAX_VALUES else ""
    subject = f"The largest argument is `{name}`" if name else "The arguments are too large"
    return f"{subject}: split the call into several"


def show_exception(error: BaseException) -> dict[str, Json]:
    """Return "args" and "attributes" of a declared exception, as a value for `dump_json`.

    `Method.decode_result` has raised `error`. This does not fail, because the caller must learn the
    class of the exception in any case: a value without an exact form has a mark, and a value whose
    serializer fails is null.
    """
    args, attributes = values_of_exception(error)
    if isinstance(error, RaftifyError):
        # The base class has internal attributes. A subclass can give them a value and a meaning.
        for name in annotated_names(RaftifyError):
            if getattr(error, name) is None:
                attributes.pop(name, None)
    return {
        "args": [_show_attribute(*each) for each in args],
        "attributes": {name: _show_attribute(*each) for name, each in attributes.items()},
    }


def _show_attribute(codec: Codec | None, data: bytes) -> Json:
    if codec is None or codec.form is ANY:
        return write_untyped(unpack(data))
    if not codec.has_serializers:
        return JsonWriter(uses_marks=True).write(type_of_form(codec.form), unpack(data))
    with suppress(Exception):
        return json.loads(dump_with_pydantic(codec.hint)(codec.decode(data)))
    return None
