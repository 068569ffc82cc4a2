"""The model of a disk that can lose power: files and directories in memory.

`kill -9` loses no written data, because the kernel keeps its cache. So a test that only kills
processes also passes if the program never syncs. This model keeps the synced state of a disk apart
from the current one, and `Disk.lose_unsynced` computes a state that a power failure can leave.

For example, a program writes the file `a.new`, syncs it, and renames it to `a`. It does not sync
the directory. After a power failure, the directory has `a`, or `a.new`, or neither. If the program
had not synced the file, `a` could also be empty, or contain zeros and parts of the data.

The model promises only what POSIX promises, which is less than ext4 does. In particular, the sync
of a new file does not make its name durable. `file_system.py` lets real processes use the model.

Invariants:

- A sync of a file makes its content and its size durable. A sync of a directory makes all earlier
  changes of its names durable. `lose_unsynced` never changes durable data.
- After a power failure, each sector has its synced content or one that was written later.
- A rename happens completely or not at all, also between two directories.
"""

from __future__ import annotations

import errno
import itertools
import os
import time
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Literal

PAGE_BYTES = 4096
SECTOR_BYTES = 512
_ZEROS = bytes(PAGE_BYTES)
#: The number of unsynced versions of a page that a file keeps. The file of the records is rarely
#: synced, so all its versions would need too much memory.
_MAX_VERSIONS = 4


@dataclass(frozen=True)
class Loss:
    """Describes which unsynced changes survive a power failure.

    Attributes:
        pages: the probability that the disk has written a changed page.
        sizes: the probability that it has written the new size of a file, and its new time.
        names: the creations, renames and removals that survive. "prefix" keeps the earliest ones,
            as a journal does. "any" keeps each with a probability of 1/2.
        tears_pages: `pages` applies to each sector instead of each page.
    """

    pages: float
    sizes: float
    names: Literal["none", "prefix", "any", "all"]
    tears_pages: bool = False


LOSSES = {
    "everything": Loss(pages=0, sizes=0, names="none"),
    "contents": Loss(pages=0, sizes=0.5, names="all"),
    "names": Loss(pages=1, sizes=1, names="none"),
    "a few pages": Loss(pages=0.9, sizes=0.9, names="all"),
    "half of the pages": Loss(pages=0.5, sizes=0.5, names="prefix"),
    "half of the sectors": Loss(pages=0.5, sizes=0.5, names="prefix", tears_pages=True),
    "half of the pages and names": Loss(pages=0.5, sizes=0.5, names="any"),
}


def pages_of(offset: int, size: int) -> range:
    """Return the numbers of the pages that contain `size` bytes from `offset`."""
    return range(offset // PAGE_BYTES, (offset + size + PAGE_BYTES - 1) // PAGE_BYTES)


def os_error(number: int) -> OSError:
    """Return the exception for an errno."""
    return OSError(number, os.strerror(number))


class File:
    """The content of a file. A page that was never written contains zeros."""

    def __init__(self, inode: int, permissions: int) -> None:
        self.inode = inode
        self.permissions = permissions
        self.size = 0
        self.modified_ns = time.time_ns()
        self._synced_size = 0
        self._synced_modified_ns = self.modified_ns
        self._synced_pages: dict[int, bytes] = {}
        #: The contents that each page has had since its last sync. The last is the current one.
        self._unsynced_pages: dict[int, list[bytes]] = {}

    def _page(self, number: int) -> bytes:
        versions = self._unsynced_pages.get(number)
        return versions[-1] if versions else self._synced_pages.get(number, _ZEROS)

    def _set_page(self, number: int, content: bytes) -> None:
        versions = self._unsynced_pages.setdefault(number, [])
        versions.append(content)
        if len(versions) > _MAX_VERSIONS:
            # Keep the oldest version, which differs most from the current one.
            del versions[1]

    def read(self, offset: int, size: int) -> bytes:
        """Return `size` bytes from `offset`, or fewer at the end of the file."""
        size = max(0, min(size, self.size - offset))
        start = offset % PAGE_BYTES
        return b"".join(map(self._page, pages_of(offset, size)))[start : start + size]

    def write(self, offset: int, data: bytes) -> None:
        numbers = pages_of(offset, len(data))
        content = bytearray().join(map(self._page, numbers))
        start = offset % PAGE_BYTES
        content[start : start + len(data)] = data
        for position, number in enumerate(numbers):
            page = content[position * PAGE_BYTES : (position + 1) * PAGE_BYTES]
            self._set_page(number, bytes(page))
        self.size = max(self.size, offset + len(data))
        self.modified_ns = time.time_ns()

    def truncate(self, size: int) -> None:
        """Set the size. The removed bytes become zeros, in case the file grows again."""
        for number in {*self._synced_pages, *self._unsynced_pages}:
            if (number + 1) * PAGE_BYTES > size:
                self._set_page(number, _zeros_after(size, number, self._page(number)))
        self.size = size
        self.modified_ns = time.time_ns()

    def sync(self, *, data_only: bool = False, pages: Collection[int] | None = None) -> None:
        """Make the content and the size durable.

        Args:
            data_only: the time of the last change stays unsynced, as with `fdatasync`.
            pages: sync only these pages, as a write with O_DSYNC does.
        """
        for number in list(self._unsynced_pages if pages is None else pages):
            self._synced_pages[number] = self._page(number)
            self._unsynced_pages.pop(number, None)
        self._synced_size = self.size
        if not data_only:
            self._synced_modified_ns = self.modified_ns

    def lose_unsynced(self, loss: Loss, random: Random) -> int:
        """Apply a power failure to this file. Return the number of pages that it has changed."""
        if random.random() >= loss.sizes:
            self.size = self._synced_size
        if random.random() >= loss.sizes:
            self.modified_ns = self._synced_modified_ns
        changed = 0
        for number, versions in self._unsynced_pages.items():
            synced = self._synced_pages.get(number, _ZEROS)
            page = _surviving_page(synced, versions, loss, random)
            self._synced_pages[number] = page
            changed += page != versions[-1]
        self._unsynced_pages = {}
        self._synced_pages = {
            number: _zeros_after(self.size, number, page)
            for number, page in self._synced_pages.items()
            if number * PAGE_BYTES < self.size
        }
        self.sync()
        return changed


def _zeros_after(size: int, number: int, page: bytes) -> bytes:
    """Return the page `number` with zeros in all bytes after the end of a file of `size` bytes."""
    return page[: max(0, size - number * PAGE_BYTES)].ljust(PAGE_BYTES, b"\0")


def _surviving_page(synced: bytes, versions: list[bytes], loss: Loss, random: Random) -> bytes:
    # The kernel can write a page at any time, so the disk can also have an earlier version.
    written = versions[-1] if loss.pages == 1 else random.choice(versions)
    unit = SECTOR_BYTES if loss.tears_pages else PAGE_BYTES
    return b"".join(
        (written if random.random() < loss.pages else synced)[start : start + unit]
        for start in range(0, PAGE_BYTES, unit)
    )


@dataclass(eq=False)
class Folder:
    """A directory. `durable_entries` has its names before the first change in the journal."""

    inode: int
    permissions: int
    entries: dict[str, File | Folder] = field(default_factory=dict)
    durable_entries: dict[str, File | Folder] = field(default_factory=dict)
    modified_ns: int = field(default_factory=time.time_ns)


#: Sets a name in a directory, or removes it if the last item is None.
_Assignment = tuple[Folder, str, File | Folder | None]


@dataclass
class _NameChange:
    """One creation, removal or rename. A rename has two assignments."""

    assignments: tuple[_Assignment, ...]
    is_synced: bool = False


def _assign(entries: dict[str, File | Folder], name: str, node: File | Folder | None) -> None:
    if node is None:
        entries.pop(name, None)
    else:
        entries[name] = node


class Disk:
    """A tree of directories and files. Paths begin with "/". The methods raise OSError."""

    def __init__(self) -> None:
        # Inode numbers survive a power failure. With other ones, a log would count as a copy.
        self._inodes = itertools.count(1)
        self._root = Folder(next(self._inodes), 0o700)
        #: All changes of names since the last power failure, in their order.
        self._journal: list[_NameChange] = []

    def find(self, path: str) -> File | Folder:
        node: File | Folder = self._root
        for name in filter(None, path.split("/")):
            if not isinstance(node, Folder):
                raise os_error(errno.ENOTDIR)
            if name not in node.entries:
                raise os_error(errno.ENOENT)
            node = node.entries[name]
        return node

    def _place(self, path: str) -> tuple[Folder, str]:
        """Return the directory that contains `path`, and the name in it."""
        parent, _, name = path.rpartition("/")
        folder = self.find(parent)
        if not isinstance(folder, Folder):
            raise os_error(errno.ENOTDIR)
        return folder, name

    def _change(self, *assignments: _Assignment) -> None:
        """Execute one change of names. Only its last assignment can delete a file or directory."""
        folder, name, _ = assignments[-1]
        deleted = folder.entries.get(name)
        if isinstance(deleted, Folder) and deleted.entries:
            raise os_error(errno.ENOTEMPTY)
        for folder, name, node in assignments:
            _assign(folder.entries, name, node)
            folder.modified_ns = time.time_ns()
        self._journal.append(_NameChange(assignments))

    def create_file(self, path: str, permissions: int = 0o600) -> File:
        file = File(next(self._inodes), permissions)
        self._change((*self._place(path), file))
        return file

    def create_folder(self, path: str, permissions: int = 0o700) -> Folder:
        folder = Folder(next(self._inodes), permissions)
        self._change((*self._place(path), folder))
        return folder

    def remove(self, path: str) -> None:
        """Remove a file or an empty directory."""
        self._change((*self._place(path), None))

    def rename(self, old: str, new: str) -> None:
        """Move a file or a directory. It replaces a file or an empty directory at `new`."""
        self._change((*self._place(old), None), (*self._place(new), self.find(old)))

    def sync_names(self, folder: File | Folder) -> None:
        """Make all changes of the names in `folder` durable."""
        for change in self._journal:
            if any(changed is folder for changed, _, _ in change.assignments):
                change.is_synced = True

    def lose_unsynced(self, loss: Loss, random: Random) -> Counter[str]:
        """Apply a power failure. Return the numbers of lost pages and of lost changes of names."""
        lost: Counter[str] = Counter()
        unsynced = sum(not change.is_synced for change in self._journal)
        survives = _surviving_names(unsynced, loss, random)
        for change in self._journal:
            if change.is_synced or next(survives):
                for folder, name, node in change.assignments:
                    _assign(folder.durable_entries, name, node)
            else:
                lost["lost names"] += 1
        self._journal = []
        remaining: list[File | Folder] = [self._root]
        while remaining:
            node = remaining.pop()
            if isinstance(node, Folder):
                node.entries = dict(node.durable_entries)
                remaining += node.entries.values()
            else:
                lost["lost pages"] += node.lose_unsynced(loss, random)
        return lost


def _surviving_names(count: int, loss: Loss, random: Random) -> Iterator[bool]:
    """Return for each of `count` unsynced changes of names whether it survives."""
    if loss.names == "any":
        return (random.random() < 0.5 for _ in range(count))
    kept = {"none": 0, "prefix": random.randint(0, count), "all": count}[loss.names]
    return (number < kept for number in range(count))
