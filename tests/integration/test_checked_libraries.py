"""The defaults and hooks of an ORM count as the program. Libraries that trace or measure do not."""

import functools
import secrets
import time
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime

import prometheus_client
import pytest

from raftify import DataclassStateMachine
from raftify.state_machine.checks import CallChecks
from raftify.state_machine.volatile import CheckFailed

pytestmark = pytest.mark.slow
sa = pytest.importorskip("sqlalchemy")
orm = pytest.importorskip("sqlalchemy.orm")
tracer = pytest.importorskip("opentelemetry.sdk.trace").TracerProvider().get_tracer("program")
seconds = prometheus_client.Histogram("seconds", "", registry=None)


@dataclass
class Program(DataclassStateMachine):
    @seconds.time()
    @tracer.start_as_current_span("apply")
    def apply(self, line):
        return line()


def insertion(default, listen=lambda row, sessions: None):
    class Base(orm.DeclarativeBase):
        pass

    class Row(Base):
        __tablename__ = "rows"
        id = sa.Column(sa.Integer, primary_key=True)
        value = sa.Column(sa.String, default=default)

    engine = sa.create_engine("sqlite://")
    sa.event.listen(engine, "before_cursor_execute", lambda *_: time.time())  # a query timer
    Base.metadata.create_all(engine)
    listen(Row, sessions := orm.sessionmaker(engine))

    def insert():
        try:
            with sessions.begin() as session:
                session.add(Row(id=1))
        finally:
            engine.dispose()
        return "inserted"

    return insert


@pytest.mark.parametrize(
    "default", [secrets.token_hex, lambda: uuid.uuid4().hex, lambda: str(datetime.now(UTC))]
)
def test_a_volatile_default_of_a_column_is_refused(default):
    with pytest.raises(CheckFailed):
        CallChecks(Program()).apply(insertion(default))


def test_a_span_a_histogram_and_a_query_timer_pass():
    def traced(insert=insertion("constant")):  # noqa: B008 - created before the watch
        with tracer.start_as_current_span("insert"), seconds.time():
            return insert()

    assert CallChecks(Program()).apply(traced) == "inserted"


def test_the_clock_is_refused_below_the_decorators_of_libraries():
    with pytest.raises(CheckFailed):
        CallChecks(Program()).apply(time.time)


def test_a_random_text_of_django_is_refused():
    crypto = pytest.importorskip("django.utils.crypto")
    with pytest.raises(CheckFailed):
        CallChecks(Program()).apply(lambda: crypto.get_random_string(8))


@pytest.mark.parametrize("factory", [datetime.now, time.time, uuid.uuid4])
@pytest.mark.parametrize("is_table", [False, True])
def test_a_volatile_default_of_a_model_is_refused_unless_the_field_is_given(factory, is_table):
    sqlmodel = pytest.importorskip("sqlmodel")
    registry = orm.registry()

    class Base(sqlmodel.SQLModel, registry=registry):
        pass

    class Row(
        Base if is_table else pytest.importorskip("pydantic").BaseModel,
        **{"table": True} if is_table else {},
    ):
        id: int = sqlmodel.Field(1, primary_key=True)
        value: type(factory()) = sqlmodel.Field(default_factory=factory)

    given, checks = Row(), CallChecks(Program())
    assert checks.apply(lambda: Row(value=given.value)).value == given.value
    assert checks.apply(given.model_dump)["value"] == given.value
    with pytest.raises(CheckFailed):
        checks.apply(Row)


def new_key(*_, **__):
    return uuid.uuid4().hex


def stamp(*_, **__):
    time.time()


@pytest.mark.parametrize("function", [new_key, stamp])
@pytest.mark.parametrize(
    "decorate",
    [
        tracer.start_as_current_span("helper"),
        seconds.time(),
        functools.singledispatch,
        lambda function: pytest.importorskip("pydantic").validate_call(function),
        lambda function: pytest.importorskip("sentry_sdk").trace(function),
    ],
)
def test_a_function_of_the_program_is_refused_behind_a_decorator(decorate, function):
    checks, harmless = CallChecks(Program()), decorate(lambda _: "text")
    assert checks.apply(functools.partial(harmless, 1)) == "text"
    with pytest.raises(CheckFailed):
        checks.apply(functools.partial(decorate(function), 1))


@pytest.mark.parametrize(
    "listen",
    [
        lambda row, _: sa.event.listen(row, "init", stamp),
        lambda row, _: sa.event.listen(row, "before_insert", stamp),
        lambda row, _: sa.event.listen(row.id, "set", stamp),
        lambda _, sessions: sa.event.listen(sessions, "before_flush", stamp),
    ],
)
def test_a_volatile_hook_of_the_orm_is_refused(listen):
    with pytest.raises(CheckFailed):
        CallChecks(Program()).apply(insertion("constant", listen))


@pytest.mark.parametrize("event", ["after_begin", "before_commit", "after_commit"])
def test_a_timer_of_transactions_passes(event):
    insert = insertion("constant", lambda _, sessions: sa.event.listen(sessions, event, stamp))
    assert CallChecks(Program()).apply(insert) == "inserted"


@pytest.mark.parametrize("factory", [datetime.now, uuid.uuid4])
def test_a_volatile_default_of_a_nested_model_is_refused_unless_that_model_is_given(factory):
    pydantic = pytest.importorskip("pydantic")

    class Line(pydantic.BaseModel):
        value: object = pydantic.Field(default_factory=factory)

    class Order(pydantic.BaseModel):
        lines: list[Line]

    given, checks = Line(), CallChecks(Program())
    assert checks.apply(lambda: Order(lines=[given, {"value": 1}])).lines[0] is given
    for create in (lambda: Order(lines=[{}]), lambda: Order.model_validate({"lines": [{}]})):
        with pytest.raises(CheckFailed):
            checks.apply(create)


def test_a_validator_an_adapter_and_a_dataclass_of_pydantic_count_as_the_program():
    pydantic = pytest.importorskip("pydantic")

    class Validated(pydantic.BaseModel):
        @pydantic.model_validator(mode="after")
        def on_creation(self):
            stamp()
            return self

    @pydantic.dataclasses.dataclass
    class Line:
        key: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)

    adapter = pydantic.TypeAdapter(list[Line])
    for create in (Validated, Line, lambda: adapter.validate_python([{}])):
        with pytest.raises(CheckFailed):
            CallChecks(Program()).apply(create)


def test_a_salted_hash_is_refused_and_its_comparison_passes():
    security = pytest.importorskip("werkzeug.security")
    create = functools.partial(security.generate_password_hash, "secret", "pbkdf2:sha256:10")
    stored, checks = create(), CallChecks(Program())
    assert checks.apply(lambda: security.check_password_hash(stored, "secret"))
    with pytest.raises(CheckFailed):
        checks.apply(create)


def test_the_id_of_an_event_of_sentry_passes():
    sentry = pytest.importorskip("sentry_sdk")
    events = []

    class Memory(sentry.Transport):
        def capture_envelope(self, envelope):
            events.append(envelope.get_event())

    client = sentry.Client(
        transport=Memory(),
        default_integrations=False,
        before_send=lambda event, _: event | {"extra": {"key": new_key()}},
    )
    with sentry.new_scope() as scope:
        scope.set_client(client)
        event_id = CallChecks(Program()).apply(lambda: sentry.capture_message("text"))
    client.close()
    assert [event["event_id"] for event in events] == [event_id]
