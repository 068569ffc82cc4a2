"""Correct and defective state machines. `caught_by` names the test of the suite that must fail."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from time import time
from typing import BinaryIO, Self

from raftify.errors import RejectEntry
from raftify.state_machine import AbstractStateMachine, BinaryWriter, StreamingStateMachine
from raftify.testing import StateMachineSuite


class Words(AbstractStateMachine):
    """Keeps distinct words correct state machine: of their arrival, and a counter of all
    entries."""

    caught_by = ""

    def __init__(self) -> None:
        self.words: list[str] = []
        self.count = 0

    def apply(self, data: bytes) -> bytes:
        word = data.decode()
        self.count += 1
        if word not in self.words:
            self.words.append(word)
        return f"{word} {self.count}".encode()

    def snapshot(self) -> bytes:
        return self.encode()

    def restore(self, data: bytes) -> None:
        self.words, self.count = json.loads(data)

    def query(self, data: bytes) -> bytes:
        return str(data.decode() in self.words).encode()

    def encode(self) -> bytes:
        return json.dumps([self.words, self.count]).encode()


class AwaitedWords(Words):
    """Has coroutine methods."""

    async def apply(self, data: bytes) -> bytes:  # type: ignore[override]
        return super().apply(data)

    async def restore(self, data: bytes) -> None:  # type: ignore[override]
        super().restore(data)


class StreamedWords(Words, StreamingStateMachine):
    """Writes its machine to snapshots."""

    def write_snapshot(self, file: BinaryWriter) -> None:
        file.write(self.encode())

    def read_snapshot(self, file: BinaryIO) -> None:
        data = b""
        while part := file.read(1000):
            data += part
        self.words, self.count = json.loads(data)


class WritesTooLate(StreamedWords):
    """The function that writes its snapshot reads the live state."""

    caught_by = "test_later_entries_do_not_change_a_snapshot"

    def write_snapshot(self, file: BinaryWriter) -> Callable[[], int]:  # type: ignore[override]
        return lambda: file.write(self.encode())


class CountsForAll(Words):
    """Its counter is a class attribute, shared by all instances in a process."""

    caught_by = "test_apply_is_deterministic"
    total = 0

    def apply(self, data: bytes) -> bytes:
        CountsForAll.total += 1
        return super().apply(data) + str(self.total).encode()


class ExpiresByTime(Words):
    """Compares an expiry in the future with the clock."""

    caught_by = "test_apply_is_deterministic_in_another_process"

    def apply(self, data: bytes) -> bytes:
        return b"expired" if time() > 3e9 else super().apply(data)


class ExpiresByDate(Words):
    """Compares an expiry in the past with the clock."""

    caught_by = "test_apply_is_deterministic_in_another_process"

    def apply(self, data: bytes) -> bytes:
        return super().apply(data) if datetime.now(UTC).year > 2020 else b"not expired"


class KeepsWordsInASet(Words):
    """Uses the iteration order of a set, which depends on string hashes."""

    caught_by = "test_apply_is_deterministic_in_another_process"

    def apply(self, data: bytes) -> bytes:
        answer = super().apply(data)
        return answer + ",".join(set(self.words)).encode()


class AnswersInText(Words):
    """`apply` returns `str` instead of `bytes`."""

    caught_by = "test_results_have_the_declared_type"

    def apply(self, data: bytes) -> bytes:
        return super().apply(data).decode()  # type: ignore[return-value]


class NeverChanges(Words):
    """No entry changes the state, so the other cases test nothing."""

    caught_by = "test_entries_change_the_state"

    def apply(self, data: bytes) -> bytes:
        return data


class ForgetsItsCount(Words):
    """The snapshot does not contain the counter."""

    caught_by = "test_restore_reproduces_the_state"

    def snapshot(self) -> bytes:
        return json.dumps([self.words, 0]).encode()


class HidesAState(Words):
    """Later results depend on a value that is not in the snapshot."""

    caught_by = "test_later_entries_have_the_same_effect_after_restore"

    def __init__(self) -> None:
        super().__init__()
        self.last = b""

    def apply(self, data: bytes) -> bytes:
        before, self.last = self.last, data
        return super().apply(data) + before


class ClearsAtASnapshot(Words):
    """`snapshot` resets the counter, on the nodes that take one."""

    caught_by = "test_snapshot_does_not_change_the_state"

    def snapshot(self) -> bytes:
        data = self.encode()
        self.count = 0
        return data


class SharesItsSnapshot(Words):
    """A later entry changes a snapshot that was already returned."""

    caught_by = "test_later_entries_do_not_change_a_snapshot"

    def __init__(self) -> None:
        super().__init__()
        self.buffer = bytearray(self.encode())

    def apply(self, data: bytes) -> bytes:
        answer = super().apply(data)
        self.buffer[:] = self.encode()
        return answer

    def snapshot(self) -> bytes:
        return self.buffer  # type: ignore[return-value]


class AddsWhatItRestores(Words):
    """`restore` adds to the existing state instead of replacing it."""

    caught_by = "test_restore_replaces_the_whole_state"

    def restore(self, data: bytes) -> None:
        words, self.count = json.loads(data)
        self.words += [word for word in words if word not in self.words]


class DecodesHalf(Words):
    """`decode` loses a part of the state."""

    caught_by = "test_decode_is_the_inverse_of_encode"

    @classmethod
    def decode(cls, data: bytes) -> Self:
        machine = super().decode(data)
        machine.count = 0
        return machine


class CountsQuestions(Words):
    """`query` changes the state."""

    caught_by = "test_query_does_not_change_the_state"

    def query(self, data: bytes) -> bytes:
        self.count += 1
        return super().query(data)


class ReadsOnce(StreamedWords):
    """Reads the snapshot file with a single `read`, which can return a part of it."""

    caught_by = "test_read_snapshot_handles_short_reads"

    def read_snapshot(self, file: BinaryIO) -> None:
        self.words, self.count = json.loads(file.read(1 << 20))


class RejectsRepetitions(Words):
    """Rejects a word that it has."""

    def apply(self, data: bytes) -> bytes:
        if data.decode() in self.words:
            raise RejectEntry("repeated")
        return super().apply(data)


class CountsRejections(RejectsRepetitions):
    """Changes its state before it rejects an entry."""

    caught_by = "test_a_rejected_entry_does_not_change_the_state"

    def apply(self, data: bytes) -> bytes:
        self.count += 1
        return super().apply(data)


CORRECT: list[type[Words]] = [Words, AwaitedWords, StreamedWords, RejectsRepetitions]
BROKEN: list[type[Words]] = [
    CountsForAll, KeepsWordsInASet, AnswersInText, NeverChanges, ForgetsItsCount, HidesAState,
    ClearsAtASnapshot, SharesItsSnapshot, AddsWhatItRestores, DecodesHalf, CountsQuestions,
    ReadsOnce, CountsRejections, WritesTooLate, ExpiresByTime, ExpiresByDate,
]  # fmt: skip


class WordsSuite(StateMachineSuite):
    """The suite for all these state machines."""

    machine: type[Words] = Words

    def make(self) -> Words:
        return self.machine()

    def entries(self) -> Sequence[bytes]:
        words = "one two three four five six seven eight nine ten one two"
        return [word.encode() for word in words.split()]

    def queries(self) -> Sequence[bytes]:
        return [b"one", b"eleven"]


for _machine in [*CORRECT, *BROKEN]:
    _name = f"Test{_machine.__name__}"
    globals()[_name] = type(_name, (WordsSuite,), {"machine": _machine, "__module__": __name__})
