"""MixedReleases: notes up to which index this node has seen members with different releases.

An entry that fails with one release may have succeeded with the other, and its caller may have the
result. So `raftify-cli reject` asks the operator to try both first; see `failed_entries.py`. The
note is a file, because the members can have restarted since.

Example: node 2 is upgraded when the log ends at 40, and node 3 is the last one, at 70. Each member
notes "until 70". The operator needs `--force` to reject entry 60, but not for entry 80.
"""

from __future__ import annotations

import asyncio
from hashlib import sha256
from typing import Final

from raftify.errors import StorageError
from raftify.node.shared.context import NodeContext
from raftify.wire.records import Release

#: The value of `last_index` while the releases still differ.
_STILL_MIXED: Final = 2**63
_NOTE: Final = "release"


class MixedReleases:
    """Reads and writes the note. A storage without `RestartFiles` keeps none."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._state = context.state
        self._files = context.storage.restart_files()
        self._own_release = sha256(repr(context.state.release).encode()).hexdigest()[:16]
        #: The hash of the release in the note; "" without a note.
        self._noted_release = ""
        #: The end of the log when the members last had different releases, as of the last `update`.
        self.last_index = context.storage.last_index() if self._files is None else 0

    def load(self, notes: dict[str, tuple[int, str]]) -> None:
        """At the start, take the note from the result of `RestartFiles.notes`."""
        if _NOTE in notes:
            index, self._noted_release = notes[_NOTE]
            self.last_index = index if self._noted_release == self._own_release else _STILL_MIXED

    def on_tick(self) -> None:
        if self._state.has_data:  # until then, the release of the cluster can be unknown
            self.update()

    def on_handshake(self, release: Release) -> None:
        """Note another release at once, because that member can lead and die before a tick."""
        if release != self._state.release:
            self.update()

    def update(self) -> int:
        """Compute `last_index` again, note it, and return it."""
        context, state = self._context, self._state
        if self._noted_release:
            has_changed = self._noted_release != self._own_release
        else:
            has_changed = state.release != state.cluster_release
        others = state.membership.peers.keys() - {state.node_id}
        releases = [context.activity.releases.get(node_id) for node_id in others]
        index = _STILL_MIXED if has_changed else self.last_index
        if any(release not in (None, state.release) for release in releases):
            index = _STILL_MIXED
        elif index == _STILL_MIXED and None not in releases:
            index = context.raw.last_index
        if has_changed or index != self.last_index:
            self.last_index = index
            self._noted_release = self._own_release
            context.background.add(asyncio.create_task(self._write(index)))
        return index

    async def _write(self, index: int) -> None:
        value = index, self._own_release
        try:
            if self._files is not None:
                await self._context.executors.storage.run(self._files.set_note, _NOTE, value)
        except StorageError as error:
            self._context.logger.warning("cannot leave a note for the next start: %s", error)
