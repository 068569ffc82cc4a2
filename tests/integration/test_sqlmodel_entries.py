"""The classes of SQLModel are entries, fields and results."""

from dataclasses import dataclass

import pytest
from pydantic import EmailStr
from sqlmodel import Field, Relationship, Session, SQLModel, create_engine

from raftify import AbstractLogEntry, ConfigError
from raftify.state_machine.entries import result_codec

pytestmark = pytest.mark.slow


class Team(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    heroes: list["Hero"] = Relationship(back_populates="team")


class HeroBase(SQLModel):
    email: EmailStr = Field(index=True)
    age: int | None = None


class Hero(HeroBase, table=True):
    id: int | None = Field(default=None, primary_key=True)
    team_id: int | None = Field(default=None, foreign_key="team.id")
    team: Team | None = Relationship(back_populates="heroes")


class CreateHero(HeroBase, AbstractLogEntry[Hero]):
    pass


@dataclass
class Insert(AbstractLogEntry[Hero]):
    hero: Hero


def test_a_model_without_a_table_is_an_entry() -> None:
    entry = CreateHero.decode(CreateHero(email="ann@example.com").encode())
    assert entry.model_dump(exclude_unset=True) == {"email": "ann@example.com"}


def test_a_session_takes_the_row_of_an_entry_and_its_row_is_a_result() -> None:
    entry = Insert.decode(Insert(Hero(email="ann@example.com")).encode())
    assert entry.hero.model_dump(exclude_unset=True) == {"email": "ann@example.com"}
    codec = result_codec(entry)
    engine = create_engine("sqlite://")
    SQLModel.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(entry.hero)
        session.commit()
        results = [codec.encode(entry.hero)]  # the commit has expired its attributes
    with Session(engine) as session:
        results.append(codec.encode(session.get(Hero, 1)))
    engine.dispose()
    expected = {"email": "ann@example.com", "age": None, "id": 1, "team_id": None}
    assert [codec.decode(data).model_dump() for data in results] == [expected] * 2


def test_a_table_whose_validators_would_run_again_is_refused():
    class Login(SQLModel, AbstractLogEntry, table=True):
        model_config = {"validate_assignment": True}
        name: str = Field(primary_key=True)

    with pytest.raises(ConfigError, match="validators"):
        Login(name="ann").encode()
