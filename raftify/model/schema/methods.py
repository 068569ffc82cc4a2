"""Method: encodes and checks the arguments and the result of one command or query."""

from __future__ import annotations

import inspect
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass
from types import GenericAlias
from typing import Any, Final, Literal, NoReturn, get_type_hints

from msgspec import DecodeError, Raw, msgpack

from raftify.errors import ConfigError, RejectEntry
from raftify.model.schema.hints import SCALARS, HintChecker
from raftify.model.schema.layouts import ArgumentLayout

#: Exceptions that can depend on the machine, so that only some members raise them.
MACHINE_ERRORS: Final = (MemoryError, RecursionError, OSError)
#: Deeper arguments could cause a RecursionError in the decoder, or later in a snapshot.
MAX_DEPTH: Final = 100
#: All bytes with which no MessagePack array or map begins.
_OTHER_BYTES: Final = bytes({*range(256)} - {*range(0x80, 0xA0), *range(0xDC, 0xE0)})


@dataclass(frozen=True, slots=True)
class Marker:
    """The arguments of a decorator, and the function without it."""

    kind: Literal["command", "query", "migration"]
    function: Callable[..., Any]
    raises: tuple[type[Exception], ...] = ()
    version: int = 0
    removes: tuple[str, ...] = ()


class Method:
    """A command or a query of a `State` class.

    A request is the `key`, a space, and a MessagePack array of all arguments. The key consists of
    the name and a checksum of the parameters, so it changes with their names and types.

    Raises:
        ConfigError: a parameter has no type hint, or an unsupported one.
    """

    def __init__(self, owner: str, name: str, marker: Marker, checker: HintChecker) -> None:
        self.name = name
        self.label = f"{owner}.{name}"
        self.function = marker.function
        self.raises = marker.raises
        _, *parameters = inspect.signature(marker.function).parameters.values()
        self._signature = inspect.Signature(parameters)
        self._positional = sum(p.kind is not p.KEYWORD_ONLY for p in parameters)
        #: The number of arguments if all can be passed by position, else -1.
        self._count = len(parameters) if self._positional == len(parameters) else -1
        hints = get_type_hints(marker.function, include_extras=True)
        self._decoders: dict[str, Callable[[Any], Any]] = {}
        description, checker.layouts = "", {}
        for parameter in parameters:
            place = f"the parameter `{parameter.name}` of {self.label}"
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                raise ConfigError(f"{place} has a `*`: use a list or a dict")
            if parameter.name not in hints:
                raise ConfigError(f"{place} has no type hint: add one")
            description += f"{parameter.name}:{checker.describe(hints[parameter.name], place)};"
            self._decoders[parameter.name] = _decoder(hints[parameter.name], place)
        required = [p.name for p in parameters if p.default is p.empty]
        #: Those of the parameters by the name of this method, and those of their classes.
        self.layouts = {name: ArgumentLayout([*self._decoders], required), **checker.layouts}
        #: The type of each parameter.
        self.parameters: dict[str, Any] = {name: hints[name] for name in self._decoders}
        self.key = f"{name}:{zlib.crc32(description.encode()):08x}"
        self._has_classes = "{" in description
        self._prefix = f"{self.key} ".encode()
        self.decode_arguments = _decoder(GenericAlias(tuple, (*self.parameters.values(),)), name)
        place = f"the result of {self.label}"
        checker.describe(hints.get("return", Any), place)
        self.decode_result = _decoder(hints.get("return", Any), place)
        #: Takes the state and all arguments by position.
        self.invoke = self.function if self._count >= 0 else self._invoke_with_keywords

    def encode_call(self, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
        """Return the request for a command. Raise ConfigError if an argument is invalid."""
        if not kwargs and len(args) == self._count:
            try:
                data = encode_value(args)
                decoded = self.decode_arguments(data)
                if self._has_classes:
                    _check_unchanged(args, decoded)
                if len(data) > MAX_DEPTH:
                    check_depth(data)
            except Exception:  # noqa: BLE001, S110 - `encode_each` finds the argument
                pass
            else:
                return self._prefix + data
        return self._prefix + msgpack.encode([*self.encode_each(args, kwargs).values()])

    def encode_each(self, args: Sequence[object], kwargs: Mapping[str, object]) -> dict[str, Raw]:
        """Return all arguments by name, with defaults. Raise ConfigError if one is invalid."""
        try:
            bound = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            options = ({"timeout", "stale"} & kwargs.keys()) - self.parameters.keys()
            advice = f". Use with_options({min(options)}=...) before the call" if options else ""
            raise ConfigError(f"invalid call of {self.label}: {error}{advice}") from None
        bound.apply_defaults()
        encoded = {}
        for name, value in bound.arguments.items():
            try:
                encoded[name] = Raw(encode_value(value))
                decoded = self._decoders[name](encoded[name])
                if self._has_classes:
                    _check_unchanged(value, decoded)
                check_depth(encode_value([encoded[name]]))
            except Exception as error:  # noqa: BLE001 - `__post_init__` can raise any
                raise ConfigError(f"invalid argument `{name}` of {self.label}: {error}") from None
        return encoded

    def decode_each(self, encoded: Mapping[str, Raw]) -> list[Any]:
        """Return the arguments of a caller that can have another version of this method."""
        if unknown := encoded.keys() - self.parameters.keys():
            raise ConfigError(f"{self.label} has no parameter `{min(unknown)}`")
        values = []
        for name, parameter in self._signature.parameters.items():
            if name not in encoded and parameter.default is parameter.empty:
                raise ConfigError(f"the new parameter `{name}` of {self.label} needs a default")
            values.append(
                self._decoders[name](encoded.get(name) or encode_value(parameter.default))
            )
        return values

    def _invoke_with_keywords(self, state: object, *values: object) -> Any:
        count = self._positional
        keywords = [*zip(self.parameters, values, strict=True)][count:]
        return self.function(state, *values[:count], **dict(keywords))


def check_depth(encoded: bytes) -> None:
    """Raise RejectEntry if a MessagePack value has more than `MAX_DEPTH` levels."""
    if _is_too_deep(encoded):
        raise RejectEntry(f"the arguments have more than {MAX_DEPTH} levels of nesting")


def _is_too_deep(encoded: bytes) -> bool:
    if len(encoded.translate(None, _OTHER_BYTES)) <= MAX_DEPTH:
        return False
    try:
        level = [msgpack.decode(encoded)]
    except RecursionError:
        return True
    except (DecodeError, TypeError, ValueError):
        return False  # the decoder with the type hints decides
    for _ in range(MAX_DEPTH):
        level = [
            item
            for value in level
            if isinstance(value, list | tuple | dict)
            for item in ((*value, *value.values()) if isinstance(value, dict) else value)
        ]
    return bool(level)


def _check_unchanged(sent: Any, received: Any) -> None:
    """Raise ValueError if decoding has changed a dataclass in `sent`."""
    kind = type(sent)
    if is_dataclass(received):
        if type(received) is not kind:
            raise ValueError(f"a {kind.__name__} would arrive as a {type(received).__name__}")
        for field in fields(sent):
            _check_unchanged(getattr(sent, field.name, None), getattr(received, field.name, None))
    elif isinstance(sent, dict) and isinstance(received, dict):
        # Decoding can convert the keys of a dict, and drop those of a TypedDict.
        values = sent.values() if len(sent) == len(received) else map(sent.get, received)
        for pair in zip(values, received.values(), strict=True):
            _check_unchanged(*pair)
    elif isinstance(sent, list | tuple) and isinstance(received, list | tuple):
        for pair in zip(sent, received, strict=True):
            _check_unchanged(*pair)
    elif (
        kind in SCALARS and type(received) is kind and encode_value(sent) != encode_value(received)
    ):
        raise ValueError("`__post_init__` runs again on each member, and would change a value")


def _base_value(value: object) -> object:
    for base in (int, float, str):
        if isinstance(value, base):
            return base(value)
    raise TypeError(f"the type {type(value).__name__} cannot be replicated")


#: Encodes an argument or a result. A subclass of a number or a string loses its class.
encode_value: Final = msgpack.Encoder(enc_hook=_base_value).encode


def _decoder(hint: Any, place: str) -> Callable[[Any], Any]:
    try:
        return msgpack.Decoder(hint, ext_hook=_reject_extension).decode
    except TypeError as error:
        raise ConfigError(f"{place} has a type that cannot be decoded: {error}") from None


def _reject_extension(code: int, _data: memoryview) -> NoReturn:
    raise ValueError(f"unknown MessagePack extension {code}")
