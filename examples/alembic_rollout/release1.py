"""Release 1 keeps users with a name."""

from dataclasses import dataclass
from datetime import datetime

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from raftify import AbstractLogEntry
from raftify.sqlalchemy import SqlAlchemyStateMachine


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(unique=True)
    created: Mapped[datetime] = mapped_column(default=sa.func.now())  # the time of the entry


@dataclass
class AddUser(AbstractLogEntry[int]):
    name: str


class Users(SqlAlchemyStateMachine):
    entry_type = AddUser
    # This text must never change, so it is not computed from the model.
    schema = """CREATE TABLE users (
        id INTEGER PRIMARY KEY, name VARCHAR NOT NULL, created DATETIME NOT NULL, UNIQUE (name))"""

    def apply(self, entry: AddUser) -> int:  # a duplicate name gives the caller RejectEntry
        with Session(self.engine) as session:
            session.add(user := User(name=entry.name))
            session.commit()
            return user.id

    def names(self) -> list[str]:
        with self.engine.connect() as connection:
            return list(connection.scalars(sa.text("SELECT name FROM users ORDER BY id")))
