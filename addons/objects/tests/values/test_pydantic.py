"""Each type that pydantic exports works exactly, or is refused when its class is defined."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID

import pydantic
import pytest
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from addons.objects.tests.values.calls import call, taking
from raftify.errors import ConfigError, UnsupportedCommand
from raftify_objects.values.codec import Codec
from raftify_objects.values.methods import split_call

PAST = datetime(2000, 1, 1, tzinfo=UTC)
FUTURE = datetime(2999, 1, 1, tzinfo=UTC)
SCHEMES = {
    **dict.fromkeys(["AnyUrl", "AnyHttpUrl", "HttpUrl"], "https"),
    **dict.fromkeys(["WebsocketUrl", "AnyWebsocketUrl"], "wss"),
    **{f"{name}Url": name.lower() for name in ("File", "Ftp")},
    **{f"{name}Dsn": name.lower() for name in ("Postgres", "Amqp", "Redis", "Kafka", "Nats")},
    **{f"{name}Dsn": name.lower() for name in ("MySQL", "MariaDB", "ClickHouse", "Snowflake")},
    "CockroachDsn": "cockroachdb",
    "MongoDsn": "mongodb",
}
#: A valid input for each name.
INPUTS: dict[str, Any] = {
    **{name: f"{scheme}://example.org/0" for name, scheme in SCHEMES.items()},
    **{f"UUID{n}": f"00000000-0000-{n}000-8000-000000000000" for n in (1, 3, 4, 5, 6, 7, 8)},
    **dict.fromkeys(["PositiveInt", "NonNegativeInt", "StrictInt"], 1),
    **dict.fromkeys(["NegativeInt", "NonPositiveInt"], -1),
    **dict.fromkeys(["PositiveFloat", "NonNegativeFloat", "StrictFloat", "FiniteFloat"], 0.5),
    **dict.fromkeys(["NegativeFloat", "NonPositiveFloat"], -0.5),
    # The decoded text "test" is valid Base64, too, but not of a text.
    **dict.fromkeys(["Base64Str", "Base64UrlStr", "StrictStr", "SecretStr"], "dGVzdA=="),
    **dict.fromkeys(["Base64Bytes", "Base64UrlBytes", "StrictBytes", "SecretBytes"], b"dGVzdA=="),
    **dict.fromkeys(["AwareDatetime", "PastDatetime"], "2000-01-01T00:00:00+02:00"),
    "FutureDatetime": FUTURE,
    "NaiveDatetime": "2000-01-01T00:00:00",
    "PastDate": PAST.date(),
    "FutureDate": FUTURE.date(),
    "StrictBool": True,
    "ByteSize": "1.5 KiB",
    "EmailStr": "ann@example.org",
    "IPvAnyAddress": "::1",
    "IPvAnyInterface": "10.0.0.1/8",
    "IPvAnyNetwork": "2001:db8::/32",
    "Json": '{"a": ["1", null]}',
    "JsonValue": {"a": [1.5, None]},
}
REFUSED = ["ImportString", "NameEmail", "PaymentCardNumber", "Secret"]
PATHS = ["FilePath", "DirectoryPath", "NewPath", "SocketPath"]
#: These are not types, but describe another type.
METADATA = {
    *("AllowInfNan", "Base64Encoder", "Discriminator", "EncodedBytes", "EncodedStr", "FailFast"),
    *("EncoderProtocol", "GetPydanticSchema", "OnErrorOmit", "Strict", "StringConstraints"),
    *("Tag", "UrlConstraints"),
}


class Attachment(TypedDict):
    content: pydantic.Base64Str


COMPOSED: list[tuple[Any, Any]] = [
    (pydantic.conint(gt=0, multiple_of=2), 2),
    (pydantic.confloat(ge=0, allow_inf_nan=False), 1.5),
    (pydantic.condecimal(max_digits=3, decimal_places=2), "1.50"),
    (pydantic.constr(pattern="^a", max_length=2), "ab"),
    (pydantic.conbytes(min_length=1), b"a"),
    (pydantic.condate(gt=date(2000, 1, 1)), "2001-01-01"),
    (pydantic.conlist(int, min_length=1), [1]),
    (pydantic.conset(int, min_length=1), [1]),
    (pydantic.confrozenset(int, min_length=1), [1]),
    (Annotated[pydantic.AnyUrl, pydantic.UrlConstraints(allowed_schemes=["a"])], "a://b"),
    (Annotated[list[pydantic.OnErrorOmit[int]], pydantic.FailFast()], [1, "a"]),
    (Annotated[int | str, pydantic.Field(multiple_of=2)], 2),
    (pydantic.SkipValidation[int], 1),
    (pydantic.SerializeAsAny[int], 1),
    (pydantic.InstanceOf[int], 1),
    (pydantic.Json[str], '"a"'),
    (pydantic.Json[dict[str, Decimal]] | None, '{"a": "1.0"}'),
    (dict[str, list[pydantic.Base64Str | None]], {"a": ["dGVzdA==", None]}),
    (Attachment, {"content": "dGVzdA=="}),
    (pydantic.RootModel[pydantic.Base64Str], "dGVzdA=="),
]


def model_of(hint: Any) -> Any:
    return pydantic.create_model("Model", value=(hint, ...))


def check_exact(hint: Any, value: Any) -> None:
    """Check `value` as a record, as an argument and as a result."""
    codec, method = Codec(hint, "S.t"), taking(hint)
    for returned in codec.decode(codec.encode(value)), call(method, method, value):
        assert type(returned) is type(value)
        assert returned == value


def check_input(hint: Any, given: Any) -> None:
    model = model_of(hint)(value=given)
    check_exact(type(model), model)
    check_exact(hint, model.value)


def test_the_tests_cover_all_exported_types() -> None:
    exported = {*pydantic.types.__all__, *pydantic.networks.__all__} & {*pydantic.__all__}
    types = {name for name in exported if not name.islower()}
    assert types - METADATA == {*INPUTS, *REFUSED, *PATHS}


# EmailStr needs email-validator, which `make test` does not install.
@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=pytest.mark.slow) if n == "EmailStr" else n for n in INPUTS]
)
def test_a_type_works_alone_and_in_a_model(name: str) -> None:
    check_input(getattr(pydantic, name), INPUTS[name])


@pytest.mark.parametrize(("hint", "given"), COMPOSED)
def test_a_composed_type_works_alone_and_in_a_model(hint: Any, given: Any) -> None:
    check_input(hint, given)


@pytest.mark.parametrize(
    "hint",
    [
        *(getattr(pydantic, name) for name in REFUSED),
        *(getattr(pydantic, name)[int] for name in ("Secret", "ImportString")),
    ],
)
def test_a_type_that_cannot_be_stored_is_refused_with_advice(hint: Any) -> None:
    with pytest.raises(ConfigError, match=r"S\.t has the type .*[Uu]se (SecretStr|two|an Enum)"):
        Codec(list[hint], "S.t")


@pytest.mark.parametrize("name", PATHS)
def test_a_path_that_depends_on_the_machine_can_be_stored_but_is_no_argument(name: str) -> None:
    hint = getattr(pydantic, name)
    codec = Codec(hint, "S.t")
    assert codec.decode(codec.encode(Path("/absent"))) == Path("/absent")
    for argument in hint, model_of(hint):
        with pytest.raises(ConfigError, match="other files than the caller: use Path"):
            taking(argument)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (pydantic.AwareDatetime, PAST.replace(tzinfo=None)),
        (pydantic.NaiveDatetime | None, PAST),
        (pydantic.FutureDate, PAST.date()),
        (pydantic.UUID4, UUID(int=0, version=1)),
        (pydantic.FiniteFloat, float("inf")),
        (pydantic.condecimal(decimal_places=0), Decimal("0.5")),
        (pydantic.conint(multiple_of=2), 1),
        (Annotated[str | None, pydantic.Field(pattern="^a$")], "b"),
        (Annotated[int | str, pydantic.Field(pattern="^a$")], "b"),
    ],
)
def test_the_caller_and_the_member_check_a_parameter(hint: Any, value: Any) -> None:
    with pytest.raises(ConfigError, match="invalid argument `value`"):
        taking(hint).encode_call([value], {})
    with pytest.raises(UnsupportedCommand, match="refuses this value"):
        call(taking(type(value)), taking(hint), value)


class Upload(pydantic.BaseModel):
    content: pydantic.Base64Bytes
    sizes: pydantic.Json[list[int]]

    @pydantic.model_validator(mode="after")
    def has_its_size(self) -> Upload:
        if self.sizes != [len(self.content)]:
            raise ValueError("another size")
        return self


def test_the_validators_of_a_model_get_the_decoded_values() -> None:
    upload = Upload.model_validate({"content": b"dGVzdA==", "sizes": "[4]"})
    check_exact(Upload, upload)
    upload.sizes = [5]
    raw = split_call(taking(Upload).encode_call([upload], {}))[1]
    with pytest.raises(UnsupportedCommand, match="another size"):
        taking(Upload).decode_arguments(raw)


class Extras(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, pydantic.Base64Str]
    size: pydantic.ByteSize = 1024  # type: ignore[assignment] # pydantic keeps the int
    text: pydantic.Base64Str = pydantic.Field(min_length=4)


def test_encoded_extra_values_and_limits_and_a_plain_size() -> None:
    check_exact(Extras, Extras.model_validate({"text": "dGVzdA==", "more": "dGVzdA=="}))
    with suppress(pydantic.ValidationError):  # an old pydantic measures the decoded text
        check_exact(Extras, Extras.model_validate({"text": "YQ=="}))


class Generated(pydantic.BaseModel, alias_generator=to_camel, extra="forbid", strict=True):
    user_name: str
    city: str = pydantic.Field(validation_alias=pydantic.AliasPath("address", 0))
    zip_code: int = pydantic.Field(validation_alias=pydantic.AliasChoices("zip", "code"))


class Before(pydantic.BaseModel, alias_generator=to_camel):
    user_name: str

    @pydantic.model_validator(mode="before")
    @classmethod
    def strip(cls, data: Any) -> Any:
        return {"userName": data["userName"].strip()}


class Wrapped(pydantic.BaseModel, alias_generator=to_camel):
    user_name: str

    @pydantic.model_validator(mode="wrap")
    @classmethod
    def wrap(cls, data: Any, handler: Any) -> Any:
        return handler(data)


class WithInit(pydantic.BaseModel, alias_generator=to_camel):
    user_name: str

    def __init__(self, **data: Any) -> None:
        super().__init__(**data)


class Shifted(pydantic.BaseModel):
    name: str = pydantic.Field(alias="userName")
    userName: int = pydantic.Field(default=0, alias="number")  # noqa: N815 - the alias of `name`


@pydantic.dataclasses.dataclass(config=pydantic.ConfigDict(alias_generator=to_camel))
class Plain:
    user_name: str


@pytest.mark.parametrize("kind", [Generated, Before, Wrapped, WithInit, Shifted, Plain])
def test_a_model_with_aliases(kind: Any) -> None:
    given = {"userName": "ann"} | ({"address": ["Rome"], "code": 1} if kind is Generated else {})
    check_exact(kind, pydantic.TypeAdapter(kind).validate_python(given))


def test_the_error_for_a_url_of_a_subclass_says_how_to_convert_it() -> None:
    with pytest.raises(TypeError, match=r"not HttpUrl.*`AnyUrl\(str\(value\)\)`"):
        Codec(pydantic.AnyUrl, "Site.url").encode(pydantic.HttpUrl("https://example.org"))
