"""Entries, queries and results that are objects instead of bytes.

`AbstractLogEntry` is their base class. The other names convert between these objects and bytes:
`EntryClasses` for a member, and `payload` and `decoded` for a caller.

An entry class declares the type of its result: `class Set(AbstractLogEntry[str | None])`. The
member encodes the result directly after `apply`, and the caller decodes it with that type. So the
log and the transport see only bytes, and a caller never gets an object of the state. Queries
with `query_type` work in the same way.

A typed rejection is bytes on its way, too: `details_of` describes it, and `for_caller` restores it.

`encoding/` has the default JSON. It loads msgspec, so it is imported only for a class that needs
it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import cache
from inspect import iscoroutinefunction
from types import ModuleType, SimpleNamespace, UnionType
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    NamedTuple,
    Self,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

from raftify.errors import (
    ConfigError,
    LocalApplyPending,
    OutcomeUnknown,
    QueryFailed,
    RaftifyError,
    RejectEntry,
    ResultLost,
)
from raftify.errors.arguments import short_repr
from raftify.wire.raft_service_pb2 import ProposeArgs

if TYPE_CHECKING:
    # typing_extensions is part of every type checker and not needed at run time.
    from typing_extensions import TypeVar

    #: The result of an entry. It is bytes for bytes, and for a class that declares no result.
    Result = TypeVar("Result", default=bytes)
    Result_co = TypeVar("Result_co", default=bytes, covariant=True)
else:
    from typing import TypeVar

    Result = TypeVar("Result")
    Result_co = TypeVar("Result_co", covariant=True)


class AbstractLogEntry(Generic[Result_co]):
    """Base class for typed log entries and queries. Its argument is the type of the result.

        @dataclass
        class Set(AbstractLogEntry[str | None]):
            key: str
            value: str

    `await raft.propose(Set("a", "b"))` then returns the `str | None` that `apply` has returned. The
    result travels as JSON. Without an argument, the result is bytes.

    A dataclass needs neither method. It becomes JSON, such as `{"Set":{"key":"a","value":"b"}}`.
    `decode` checks the type hints, and `decode` of a base class finds the subclass by its name. A
    later release can add a class, or a field with a constant default. The leader refuses an entry
    that uses them until all members have them. Do not rename or remove one, because a node can
    decode old entries again. Each `decode` runs `__post_init__`, so take a time or a random value
    from `default_factory`.

    Each value arrives with its meaning, or it is refused. A time keeps its `ZoneInfo`, but in a
    result only its offset. An entry can have 30,000 values, and plain numbers and texts in a list
    do not count.

    A pydantic model works like a dataclass: `class Set(BaseModel, AbstractLogEntry[None])`. Its
    validators run only in the caller. A field or a result can also be a model, or a union of
    dataclasses and models.
    """

    def encode(self) -> bytes:
        """Return the bytes to propose.

        Raises:
            ConfigError: the default cannot work. This is no dataclass or model, JSON cannot hold
                the type or the value of a field, or the entry has too many values.
        """
        data: bytes = _encoding().encode_entry(self)
        return data

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Return the entry that `encode` converted to `data`.

        Raises:
            ValueError: `data` is no such entry. An override can raise any exception for that.
        """
        if isinstance(cast("object", data), AbstractLogEntry):
            raise ConfigError("with `entry_type`, `apply` gets an entry: remove its `decode`")
        entry: Self = _encoding().decoder_of(cls).decode(data)
        return entry


@cache
def _encoding() -> ModuleType:
    """Load msgspec at the first use. An import statement in each call would be slow."""
    from raftify.state_machine.encoding import codec as encoding  # noqa: PLC0415

    return encoding


EntryType = type[AbstractLogEntry[Any]] | UnionType


class EntryClasses:
    """The classes of an `entry_type` or a `query_type`.

    Raises:
        ConfigError: `kind` is no class of entries and no union of them, or a class is invalid.
    """

    def __init__(self, kind: EntryType) -> None:
        members = _members_of(kind)
        #: See `state_machine/encoding/schema.py`. They are empty for a hand-written `decode`.
        self.schemas = b""
        #: Gets a proposal and the schemas of the cluster; see `EntryAdmission.admit`.
        self.admit: Callable[[bytes, bytes], tuple[bytes, Any]] = self._admit_own_format
        #: `encode_and_copy`, for each class with the default `encode`.
        self.encoders: dict[type, Callable[[Any], tuple[bytes, Any]]] = {}
        self.decode = entry_decoder(kind)
        if not _has_own_format(members[0]):
            from raftify.state_machine.encoding import codec as encoding  # noqa: PLC0415 - loads msgspec

            admission = encoding.EntryAdmission(kind)
            self.schemas = admission.schemas
            self.admit = admission.admit
            classes: list[Any] = list(admission.classes.values())
            usual = [each for each in classes if each.encode is AbstractLogEntry.encode]
            self.encoders = dict.fromkeys(usual, encoding.encode_and_copy)
            for member in members:
                if not any(issubclass(each, member) for each in classes):
                    raise ConfigError(
                        f"{member.__name__} or its subclasses need `@dataclass`, or the base class "
                        "`pydantic.BaseModel`"
                    )
            members = classes
        for member in members:
            codec_of(member)

    def _admit_own_format(self, data: bytes, _cluster_schemas: bytes) -> tuple[bytes, Any]:
        return data, self.decode(data)


def _members_of(kind: object) -> list[Any]:
    """Return the classes of a union, or the one class."""
    members = list(get_args(kind)) or [kind]
    for member in members:
        if not (isinstance(member, type) and issubclass(member, AbstractLogEntry)):
            raise ConfigError(
                "entry_type and query_type must be a subclass of AbstractLogEntry, or a union such "
                f"as `Set | Delete`, not {short_repr(kind)}"
            )
        name = member.__name__
        if iscoroutinefunction(member.decode):
            raise ConfigError(f"{name}.decode must be a plain `def`, because no node awaits it")
        if member is not kind and _has_own_format(member):
            raise ConfigError(
                f"{name} has a hand-written `decode`, so no union can contain it. Use a base class "
                "whose `decode` selects the subclass"
            )
    return members


def _has_own_format(kind: type[AbstractLogEntry[Any]]) -> bool:
    return next(each for each in kind.__mro__ if "decode" in vars(each)) is not AbstractLogEntry


def entry_decoder(kind: EntryType, *, for_queries: bool = False) -> Callable[[bytes], Any]:
    """Return the function that decodes the entries of a class or of a union."""
    if isinstance(kind, type) and _has_own_format(kind):
        return kind.decode
    from raftify.state_machine.encoding.codec import decoder_of  # noqa: PLC0415 - loads msgspec

    base: type | UnionType = kind
    return decoder_of(base).decode_query if for_queries else decoder_of(base).decode


def renumbered(cluster_schemas: bytes, own_schemas: bytes) -> str:
    """Name a member of an enum whose name and number no longer belong together, or return "".

    A member that this release only lacks is harmless, because its entries cannot be decoded.
    """
    if not own_schemas or cluster_schemas in (b"", own_schemas):
        return ""
    from raftify.state_machine.encoding.codec import numbered_members  # noqa: PLC0415 - loads msgspec

    old, new = numbered_members(cluster_schemas), numbered_members(own_schemas)
    for enum, name, number in sorted(old - new):
        if any(each[0] == enum and (each[1] == name or each[2] == number) for each in new - old):
            return f"{enum}.{name} = {number}"
    return ""


# -- requests ----------------------------------------------------------------------------------


def payload(data: object, what: str = "a proposal") -> bytes:
    """Return the bytes of a proposal or query. Exceptions of an entry's `encode` are not caught.

    It accepts bytes, a `bytearray`, a `memoryview`, or an `AbstractLogEntry`, which it encodes. It
    does not check the size.

    Raises:
        TypeError: `data` is neither bytes nor an `AbstractLogEntry`.
    """
    if type(data) is bytes:
        return data
    if isinstance(data, ProposeArgs):  # as in raftify for Rust
        if data.timeout_ms:
            raise ConfigError("timeout_ms is only for the generated stub: pass `timeout` instead")
        if data != ProposeArgs(msg=data.msg):
            raise ConfigError("a tag is only for the generated stub: `propose` creates one itself")
        return data.msg
    encoded = data
    if isinstance(data, AbstractLogEntry):
        result_codec(data)  # an invalid type must raise before the entry has an effect
        encoded = data.encode()
        if type(encoded) is bytes:
            return encoded
    if isinstance(encoded, bytes | bytearray | memoryview):
        return bytes(encoded)
    if encoded is not data:
        raise TypeError(
            f"{type(data).__name__}.encode must return bytes, not {type(encoded).__name__}"
        )
    raise TypeError(
        f"{what} must be bytes or an AbstractLogEntry, not {type(data).__name__}: encode it first"
    )


def payloads(requests: Sequence[object]) -> list[bytes]:
    """Return the bytes of several proposals; see `payload`."""
    return [item if type(item) is bytes else payload(item) for item in requests]


# -- results --------------------------------------------------------------------------------


class ResultCodec(NamedTuple):
    """Converts the results of one entry class. Both functions raise for a value of another type."""

    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


def result_codec(request: object) -> ResultCodec:
    """Return the codec for the result of an entry, of a query, or of bytes.

    Raises:
        ConfigError: its class declares a type that JSON cannot hold.
    """
    kind: type = type(request)
    return codec_of(kind)


@cache
def codec_of(kind: type) -> ResultCodec:
    """Like `result_codec`, for a class. It saves a call in Python."""
    declared = _declared_result(kind) if issubclass(kind, AbstractLogEntry) else bytes
    if declared is bytes or isinstance(declared, TypeVar):
        return ResultCodec(_encode_bytes, bytes)
    from raftify.state_machine.encoding.codec import json_result_codec  # noqa: PLC0415 - loads msgspec

    try:
        return ResultCodec(*json_result_codec(resolve_hint(declared, kind.__module__)))
    except (TypeError, NameError) as error:
        raise ConfigError(f"the result type of {kind.__name__} is invalid: {error}") from error


def resolve_hint(hint: object, module: str) -> Any:
    """Return a type hint with its strings replaced by the classes that they name in `module`."""
    holder = SimpleNamespace(__annotations__={"hint": hint})
    return get_type_hints(holder, getattr(sys.modules.get(module), "__dict__", {}))["hint"]


def _encode_bytes(value: Any) -> bytes:
    return b"" if value is None else bytes(memoryview(value))


def _declared_result(kind: Any) -> Any:
    """Return the argument of `AbstractLogEntry` among the bases of `kind`. It can be a TypeVar."""
    if kind is AbstractLogEntry:
        return kind.__parameters__[0]  # type: ignore[attr-defined]
    bases = vars(kind).get("__orig_bases__", kind.__bases__)
    base = next(each for each in bases if issubclass(get_origin(each) or each, AbstractLogEntry))
    origin = get_origin(base) or base
    declared = _declared_result(origin)
    # A base class can be generic itself: `class Many(AbstractLogEntry[list[T]])`.
    given = dict(zip(origin.__parameters__, get_args(base), strict=False))
    if isinstance(declared, TypeVar):
        return given.get(declared, bytes)
    variables = getattr(declared, "__parameters__", ()) if get_origin(declared) else ()
    return declared[tuple(given.get(each, Any) for each in variables)] if variables else declared


def wrong_result(entry: object, error: BaseException) -> ResultLost:
    """Return the error for a result that does not have its declared type."""
    return ResultLost(
        f"the request has run, but its result does not have the type that {type(entry).__name__} "
        f"declares in `AbstractLogEntry[...]`, by default bytes: {error}"
    )


def decode_result(request: object, response: bytes) -> Any:
    """Return the result of `request`, which is an entry or bytes.

    Raises:
        ResultLost: the member has another type for the result than this program.
    """
    try:
        kind: type = type(request)
        return codec_of(kind).decode(response)
    except Exception as error:  # `__post_init__` of the result can raise any class
        raise wrong_result(request, error) from error


def decode_results(requests: Sequence[object], outcomes: list[Any]) -> None:
    """Decode the outcomes of those `requests` that are entries, and each rejection, in place."""
    for position, request in enumerate(requests):
        if type(outcome := outcomes[position]) is RejectEntry:
            outcomes[position] = for_caller(outcome)
        elif isinstance(request, AbstractLogEntry):
            try:
                if isinstance(outcome, LocalApplyPending):
                    outcome.result = decode_result(request, outcome.result)
                elif isinstance(outcome, bytes):
                    outcomes[position] = decode_result(request, outcome)
            except OutcomeUnknown as error:
                outcomes[position] = error


def only_results(outcomes: list[Any]) -> list[Any]:
    """Return the results of several proposals, or raise an error that is true for all of them.

    The error of one entry can be wrong for the call. After `Rejected`, a program may repeat the
    call, and would then apply the successful entries twice.
    """
    errors = [outcome for outcome in outcomes if isinstance(outcome, RaftifyError)]
    if not errors:
        return outcomes
    first = errors[0]
    is_common = all(type(outcome) is type(first) for outcome in outcomes)
    if is_common and isinstance(first, LocalApplyPending):
        raise LocalApplyPending(str(first), result=[vars(error)["result"] for error in errors])
    if is_common or all(isinstance(outcome, RejectEntry) for outcome in outcomes):
        raise first
    raise OutcomeUnknown(
        f"{len(errors)} of {len(outcomes)} entries have failed, and the others have taken effect. "
        "Pass return_exceptions=True to get the outcome of each entry. The first failure is that "
        f"of data[{outcomes.index(first)}], {type(first).__name__}: {first}"
    ) from first


# -- rejections --------------------------------------------------------------------------------


def details_of(error: RejectEntry) -> bytes:
    """Return the class and the attributes of `error`, as JSON."""
    from raftify.state_machine.encoding.codec import encode_details  # noqa: PLC0415 - loads msgspec

    return encode_details(error)


def for_caller(error: RaftifyError) -> RaftifyError:
    """Return the RejectEntry or its subclass that `apply` or `query` has raised, or `error`."""
    if not error._details:
        return error
    from raftify.state_machine.encoding.codec import decode_details  # noqa: PLC0415 - loads msgspec

    if isinstance(error, QueryFailed):
        return decode_details(error._details, "")
    return decode_details(error._details, str(error)) if type(error) is RejectEntry else error
