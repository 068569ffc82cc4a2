"""The programs whose data is in `releases/`. Each earlier format's commit can import this file.

The archives never change. So change a class here only as a user could change it.

Each state machine keeps a list of words, and returns it for a query. It refuses a word that begins
with "refused". While an archive is written, it fails halfway for one that begins with "bug". Later
it would apply that word, so a lost rejection shows as a word that no caller had acknowledged.
"""

import json
import sqlite3
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from enum import StrEnum
from uuid import UUID

import raftify
from raftify import AbstractLogEntry, AbstractStateMachine, RejectEntry

#: True while an archive is written.
IS_WRITING = False


class Color(StrEnum):
    RED = "red"


@dataclass
class Part:
    sizes: list[float]
    note: str | None = None


@dataclass
class Put(AbstractLogEntry[int]):
    word: str
    price: Decimal
    at: datetime
    id: UUID
    blob: bytes
    color: Color
    part: Part
    ttl: int = 0


@dataclass
class All(AbstractLogEntry[list[str]]):
    pass


def put(word):
    at = datetime(2027, 1, 5, 12, 0, 0, 5, timezone(timedelta(hours=1)))
    part = Part([0.1, 2.0], "Grüße" if word[-1] in "13579" else None)
    return Put(word, Decimal("1.10"), at, UUID(int=7), b"\x00\xff", Color.RED, part, len(word) % 2)


def word_of(entry):
    """Return the word of an entry, or a description if its values differ from those of `put`."""
    if isinstance(entry, bytes):
        return entry.decode("latin-1")
    return entry.word if entry == put(entry.word) else f"changed: {entry!r}"


class WordList:
    """`apply` and `query` for classes with `add` and `all_words`."""

    entry_type = Put
    query_type = All

    def apply(self, entry):
        word = word_of(entry)
        if word.startswith("refused"):
            raise RejectEntry("refused")
        self.add(word)
        if IS_WRITING:
            time.sleep(0.002)  # a snapshot can then divide a batch of the leader
            if word.startswith("bug"):
                raise KeyError(word)
        return len(self.all_words())

    def query(self, query):
        return self.all_words()


class Typed(WordList, AbstractStateMachine):
    def __init__(self):
        self.words = []

    def add(self, word):
        self.words.append(word)

    def all_words(self):
        return self.words

    def snapshot(self):
        return json.dumps(self.all_words()).encode()

    def restore(self, data):
        self.words = json.loads(data)

    def digest(self):
        return self.snapshot()

    def migrate(self):
        self.add("migrated")


class Untyped(Typed):
    entry_type = query_type = None

    def apply(self, data):
        return b"%d" % super().apply(data)

    def query(self, data):
        return self.snapshot()


class OwnDatabase(Typed):
    """Keeps its words and its `applied_index` in a file."""

    def __init__(self, path):
        path.parent.mkdir(exist_ok=True)
        self.db = sqlite3.connect(path, check_same_thread=False)
        self.db.execute("CREATE TABLE IF NOT EXISTS state (applied, words)")
        [(self.applied, words)] = self.db.execute("SELECT * FROM state").fetchall() or [(0, "[]")]
        self.words = json.loads(words)

    def __del__(self):
        self.db.close()

    def applied_index(self):
        return self.applied

    @contextmanager
    def batch(self):
        yield
        self._store()

    def restore(self, data):
        super().restore(data)
        self._store()

    def _store(self):
        with self.db:
            self.db.execute("DELETE FROM state")
            self.db.execute("INSERT INTO state VALUES (?, ?)", (self.entry_index, self.snapshot()))


#: The class of the state machine in each part of an archive. "custom" has a custom storage.
CLASSES = {"bytes": Untyped, "typed": Typed, "database": OwnDatabase, "custom": Typed}

if hasattr(raftify, "DataclassStateMachine"):

    @dataclass
    class InMemory(WordList, raftify.DataclassStateMachine):
        entries: list[Put] = field(default_factory=list)
        lengths: dict[str, set[int]] = field(default_factory=dict)

        def add(self, word):
            self.entries.append(put(word))
            self.lengths.setdefault(word[0], set()).add(len(word))

        def all_words(self):
            return [word_of(entry) for entry in self.entries]

        def migrate(self):
            self.add("migrated")

    class InSqlite(WordList, raftify.SqliteStateMachine):
        schema = "CREATE TABLE words (id INTEGER PRIMARY KEY, word TEXT)"

        def add(self, word):
            self.db.execute("INSERT INTO words (word) VALUES (?)", (word,))

        def all_words(self):
            return [word for (word,) in self.db.execute("SELECT word FROM words ORDER BY id")]

        def migrate(self):
            self.db.execute("ALTER TABLE words ADD COLUMN note TEXT")
            # A new database runs this step, too. It must then get no word.
            if self.all_words():
                self.add("migrated")

    CLASSES |= {"dataclass": InMemory, "sqlite": InSqlite}

if "uuid4" in vars(AbstractStateMachine):

    class Stamped(Typed):
        """Its digest has the time and a random id of each entry, so it checks their replay."""

        def __init__(self):
            super().__init__()
            self.stamps = []

        def add(self, word):
            super().add(word)
            self.stamps.append(f"{self.now.isoformat()} {self.uuid4()} {self.random.random()}")

        def snapshot(self):
            return json.dumps([self.words, self.stamps]).encode()

        def restore(self, data):
            self.words, self.stamps = json.loads(data)

    CLASSES["stamped"] = Stamped


def class_of(kind, version):
    return type(CLASSES[kind].__name__, (CLASSES[kind],), {"machine_version": version})


def create(kind, version, data_dir):
    """Return the state machine of a node with the directory `data_dir`."""
    has_file = kind in ("database", "sqlite")
    return class_of(kind, version)(*[data_dir / "state.sqlite"] * has_file)


async def propose(caller, kind, word):
    return int(await caller.propose(word.encode("latin-1") if kind == "bytes" else put(word)))


async def read_words(caller, kind):
    return json.loads(await caller.query(b"")) if kind == "bytes" else await caller.query(All())


def suite_of(kind, version, folder):
    """Return a `StateMachineSuite` with its recordings in `folder`."""
    from raftify.testing import StateMachineSuite  # noqa: PLC0415 - it needs pytest

    class Suite(StateMachineSuite):
        recordings = folder

        def make(self):
            return class_of(kind, version)()

        def entries(self):
            return [put("ann"), put("refused"), put("bob1")]

    return Suite()
