"""Method: encodes and checks the arguments and the result of one command or query."""

from __future__ import annotations

import inspect
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import GenericAlias
from typing import Any, Final, Literal, NoReturn, get_type_hints

from msgspec import Raw, msgpack

from raftify.errors import ConfigError
from raftify.model.hints import HintChecker

#: Exceptions that can depend on the machine, so that only some members raise them.
MACHINE_ERRORS: Final = (MemoryError, RecursionError, OSError)


@dataclass(frozen=True, slots=True)
class Marker:
    """The arguments of a decorator, and the function without it."""

    kind: Literal["command", "query", "migration"]
    function: Callable[..., Any]
    raises: tuple[type[Exception], ...] = ()
    version: int = 0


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
        plain, hints = (get_type_hints(marker.function, include_extras=e) for e in (False, True))
        self._decoders: dict[str, Callable[[Any], Any]] = {}
        description = ""
        for parameter in parameters:
            place = f"the parameter `{parameter.name}` of {self.label}"
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                raise ConfigError(f"{place} has a `*`: use a list or a dict")
            if parameter.name not in hints:
                raise ConfigError(f"{place} has no type hint: add one")
            description += f"{parameter.name}:{checker.describe(plain[parameter.name], place)};"
            self._decoders[parameter.name] = _decoder(hints[parameter.name], place)
        #: The type of each parameter.
        self.parameters: dict[str, Any] = {name: hints[name] for name in self._decoders}
        self.key = f"{name}:{zlib.crc32(description.encode()):08x}"
        self._prefix = f"{self.key} ".encode()
        self.decode_arguments = _decoder(GenericAlias(tuple, (*self.parameters.values(),)), name)
        place = f"the result of {self.label}"
        checker.describe(plain.get("return", Any), place)
        self.decode_result = _decoder(hints.get("return", Any), place)
        #: Takes the state and all arguments by position.
        self.invoke = self.function if self._count >= 0 else self._invoke_with_keywords

    def encode_call(self, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
        """Return the request for a command. Raise ConfigError if an argument is invalid."""
        if not kwargs and len(args) == self._count:
            try:
                data = msgpack.encode(args)
                self.decode_arguments(data)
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
            raise ConfigError(f"invalid call of {self.label}: {error}") from None
        bound.apply_defaults()
        encoded = {}
        for name, value in bound.arguments.items():
            try:
                encoded[name] = Raw(msgpack.encode(value))
                self._decoders[name](encoded[name])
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
                self._decoders[name](encoded.get(name) or msgpack.encode(parameter.default))
            )
        return values

    def _invoke_with_keywords(self, state: object, *values: object) -> Any:
        count = self._positional
        keywords = [*zip(self.parameters, values, strict=True)][count:]
        return self.function(state, *values[:count], **dict(keywords))


def _decoder(hint: Any, place: str) -> Callable[[Any], Any]:
    try:
        return msgpack.Decoder(hint, ext_hook=_reject_extension).decode
    except TypeError as error:
        raise ConfigError(f"{place} has a type that cannot be decoded: {error}") from None


def _reject_extension(code: int, _data: memoryview) -> NoReturn:
    raise ValueError(f"unknown MessagePack extension {code}")
