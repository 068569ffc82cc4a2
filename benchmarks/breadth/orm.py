"""The store of `plain.SqlStore`, with the ORM of SQLAlchemy."""

from __future__ import annotations

from collections.abc import Callable

from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from benchmarks.breadth import plain
from raftify import AbstractStateMachine
from raftify.sqlalchemy import SqlAlchemyStateMachine


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    key: Mapped[str] = mapped_column(primary_key=True)
    value: Mapped[str]


class OrmStore(SqlAlchemyStateMachine):
    entry_type = plain.Put
    query_type = plain.Get
    schema = plain.SCHEMA

    def apply(self, entry: plain.Put) -> None:
        with Session(self.engine) as session:
            session.merge(Item(key=entry.key, value=entry.value))
            session.commit()

    def query(self, query: plain.Get) -> bool:
        with Session(self.engine) as session:
            return session.get(Item, query.key) is not None


MACHINES: dict[str, Callable[[str], AbstractStateMachine]] = {
    "sqlalchemy": lambda directory: OrmStore(f"{directory}.sqlite")
}
ENTRIES = plain.ENTRIES
