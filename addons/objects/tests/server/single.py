"""A cluster of one member that by default runs its commands in a child process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from addons.objects.tests.server.hazards import Hazards
from raftify import Config
from raftify_objects import Node
from raftify_objects.server.node import ServedNode
from tests.support.ports import free_address


def single(kind: Any, path: Path, *, is_served: bool = True) -> Node[Hazards]:
    address, config = free_address(), Config(tick_interval=0.01)
    return (ServedNode if is_served else Node)(
        kind,
        address=address,
        cluster=address,
        data_dir=path,
        config=config,
    )
