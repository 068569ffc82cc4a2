"""The defaults of an ORM count as the program. Libraries that trace or measure do not."""

import secrets
import time
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime

import prometheus_client
import pytest

from raftify import DataclassStateMachine
from raftify.node.apply.checks import CallChecks
from raftify.node.apply.volatile import CheckFailed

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


def insertion(default):
    class Base(orm.DeclarativeBase):
        pass

    class Row(Base):
        __tablename__ = "rows"
        id = sa.Column(sa.Integer, primary_key=True)
        value = sa.Column(sa.String, default=default)

    engine = sa.create_engine("sqlite://")
    sa.event.listen(engine, "before_cursor_execute", lambda *_: time.time())  # a query timer
    Base.metadata.create_all(engine)

    def insert():
        try:
            with orm.sessionmaker(engine).begin() as session:
                session.add(Row())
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
