"""Recording: what one `machine_version` has done with the sample entries of `StateMachineSuite`.

A release that changes the effect of an entry without a new version lets the states of the members
differ. No test of that release alone can see this. So the user commits a recording of each version,
and the suite compares each later release with it, as Temporal's replay tests do.

The file is JSON. It has the bytes as Latin-1 texts, so that a review can read entries and states.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from raftify.state_machine import AbstractStateMachine


@dataclass
class Step:
    """An entry, the text of its rejection if it has one, and the state after it."""

    entry: bytes
    rejection: bytes
    state: bytes
    digest: bytes


@dataclass
class Recording:
    """The schemas of the entry classes, and the steps from one snapshot to another.

    Attributes:
        previous_snapshot: `last_snapshot` of the previous version; empty without its recording.
        migrated: the state that `migrate` makes of that snapshot.
    """

    schemas: bytes
    first_snapshot: bytes
    steps: list[Step]
    last_snapshot: bytes
    previous_snapshot: bytes
    migrated: bytes

    def write(self, path: Path) -> None:
        text = json.dumps(asdict(self), indent=1, default=lambda data: data.decode("latin-1"))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")

    @classmethod
    def read(cls, path: Path) -> Recording:
        fields = json.loads(path.read_text(), object_hook=_with_bytes)
        return cls(**fields | {"steps": [Step(**step) for step in fields["steps"]]})

    def find_change(self, new: Recording, restored: bytes, *, compares_classes: bool) -> str:
        """Describe the first difference of `new`, or return "".

        Args:
            restored: the state that the new release restores from `last_snapshot`.
            compares_classes: False if other entry classes need no new version.
        """
        for before, after in zip(self.steps, new.steps, strict=True):
            entry = f"the entry {before.entry.decode('latin-1'):.200}"
            if before.rejection and not after.rejection:
                return f"{entry} is no longer rejected"
            if after.rejection and not before.rejection:
                return f"{entry} is now rejected with {after.rejection.decode()}"
            if before.state != after.state:
                return f"{entry} gives another state:{_excerpts(before.state, after.state)}"
            if before.digest != after.digest:
                return f"{entry} gives another digest:{_excerpts(before.digest, after.digest)}"
        if self.steps and restored != (state := self.steps[-1].state):
            return f"`restore` gives another state:{_excerpts(state, restored)}"
        if new.previous_snapshot and self.migrated != new.migrated:
            return f"`migrate` gives another state:{_excerpts(self.migrated, new.migrated)}"
        if compares_classes and self.schemas != new.schemas:
            return f"the entry classes differ:{_excerpts(self.schemas, new.schemas)}"
        return ""


def explain_change(path: Path, change: str, version: int, machine: AbstractStateMachine) -> str:
    """Return the message for a `change` of the recorded `version`, with the lines to write."""
    following = version + 1
    lines = f"""
    if self.cluster_version < {following}:
        ...  # the old code, in `apply`, `migrate`, `snapshot`, `restore` or `digest`
    else:
        ...  # the new code
"""
    if version == machine.machine_version:
        lines = f"\n    machine_version = {following}\n{lines}"
    return (
        f"This release has changed version {version}: {change}\n\n"
        f"Members with two releases would get different states. Keep the old entry classes, and "
        f"write this in {type(machine).__name__}:\n{lines}\n"
        f"If no site has ever run version {version}, delete {path} instead."
    )


def _with_bytes(fields: dict[str, Any]) -> dict[str, Any]:
    return {
        name: value.encode("latin-1") if isinstance(value, str) else value
        for name, value in fields.items()
    }


def _excerpts(before: bytes, after: bytes) -> str:
    """Return two lines with the bytes around the first difference."""
    pairs = enumerate(zip(before, after, strict=False))
    first = next((i for i, (old, new) in pairs if old != new), min(len(before), len(after)))
    start = max(first - 40, 0)
    part = slice(start, start + 100)
    return f"\n    recorded: {before[part]!r}\n    now:      {after[part]!r}"
