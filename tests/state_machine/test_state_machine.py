"""The defaults of `encode` and `decode` of a state machine."""

from __future__ import annotations

import asyncio
import logging
from typing import BinaryIO

import pytest

from raftify import AbstractStateMachine, StreamingStateMachine
from raftify.concurrency.threads import Executors, ThreadWorker
from raftify.errors import ConfigError
from raftify.node.apply.reads import MachineReads
from raftify.node.apply.runner import StateMachineRunner
from raftify.node.shared.condition import StateCondition
from raftify.state_machine import BinaryWriter


class Number(AbstractStateMachine):
    value = 0

    def apply(self, data: bytes) -> bytes:
        self.value = int(data)
        return data

    async def snapshot(self) -> bytes:
        return b"%d" % self.value

    async def restore(self, data: bytes) -> None:
        self.value = int(data)


class Waits(Number):
    async def snapshot(self) -> bytes:
        return await asyncio.sleep(0, b"waited")

    async def restore(self, data: bytes) -> None:
        await asyncio.sleep(1)


class NeedsArguments(Number):
    def __init__(self, value: int) -> None:
        self.value = value


class OnDisk(Number):
    def applied_index(self) -> int:
        return 0


class OtherFormat(Number):
    def encode(self) -> bytes:
        return b"value=%d" % self.value


class Recursive(Number):
    async def snapshot(self) -> bytes:
        return self.encode()

    async def restore(self, data: bytes) -> None:
        self.value = self.decode(data).value


class Fails(Number):
    async def snapshot(self) -> bytes:
        raise RuntimeError("a bug")


class Streams(StreamingStateMachine):
    value = b""

    def apply(self, data: bytes) -> bytes:
        return data

    def write_snapshot(self, file: BinaryWriter) -> None:
        file.write(self.value)

    def read_snapshot(self, file: BinaryIO) -> None:
        self.value = file.read()


@pytest.mark.parametrize("kind", [Number, Streams])
def test_the_defaults_use_restore_and_snapshot(kind: type[AbstractStateMachine]) -> None:
    assert kind.decode(b"7").encode() == b"7"


@pytest.mark.parametrize(
    ("kind", "problem"),
    [
        (Waits, "cannot wait"),
        (NeedsArguments, "has no arguments"),
        (Recursive, "call each other"),
        (OnDisk, "would overwrite"),
        (OtherFormat, "cannot `restore`"),
    ],
)
def test_decode_names_the_method_to_write(kind: type[Number], problem: str) -> None:
    with pytest.raises(ConfigError, match=f"write the method {kind.__name__}.decode: .*{problem}"):
        kind.decode(b"value=7")


def test_encode_names_the_method_to_write() -> None:
    with pytest.raises(ConfigError, match=r"write the method Waits\.encode: .*cannot wait"):
        Waits().encode()
    with pytest.raises(ConfigError, match=r"write the method Recursive\.encode: .*each other"):
        Recursive().encode()
    with pytest.raises(RuntimeError, match="a bug"):
        Fails().encode()
    with pytest.raises(ConfigError, match=r"write the method Streams\.encode: .*64 MiB"):
        Streams.decode(bytes(65 << 20)).encode()


def test_a_streaming_class_does_not_hide_an_inherited_encode() -> None:
    assert type("Mixed", (Streams, OtherFormat), {"value": 0})().encode() == b"value=0"


async def test_a_node_can_encode_with_a_snapshot_that_waits() -> None:
    worker = ThreadWorker("test")
    executors = Executors(worker, worker, worker)
    reads = MachineReads(
        StateMachineRunner(Waits(), executors, StateCondition()),
        executors,
        on_changed=pytest.fail,
        logger=logging.getLogger("raftify"),
    )
    assert await reads.encode() == b"waited"
