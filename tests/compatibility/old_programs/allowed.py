"""The deliberate differences to the release in `release.py`, each with its upgrade step.

A `step` is a quotation from a newer section of CHANGELOG.md. Its line breaks do not matter. An
entry that is not necessary fails a test. For example:

    NAMES = {"raftify.Raft.propose(term): removed": "Pass `if_term` instead of `term`."}
    EDITS = [
        Edit(
            "docs/state-machines/reads.md",
            old="term=metrics.term",
            new="if_term=metrics.term",
            step="Pass `if_term` instead of `term`.",
        ),
    ]
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Edit:
    """A change of one place in an old file, such as a line of output or the code of a block.

    The test follows the edited page, so it still checks all other lines and the new text.

    Attributes:
        file: the path in the archive, or that of a page in `runs/`.
        old: a text that occurs exactly once in the file.
        page: the page that fails without this edit, if it is not `file`. For README.md and for an
            example, this is a page in `runs/`.
    """

    file: str
    old: str
    new: str
    step: str
    page: str = ""

    def apply(self, text):
        count = text.count(self.old)
        assert count == 1, f"{self.file} has {self.old!r} {count} times instead of once"
        return text.replace(self.old, self.new)


#: The step for each line of `names.differences`. The failed test prints these lines. A star
#: stands for any text, for a member that many classes inherit.
NAMES = {
    "raftify.*.session: removed": "Replace `session().propose` by `propose`",
    "raftify*.Session: removed": "write `Raft` or `RaftServiceClient` instead of `Session`",
    "raftify.*.raise_feature_level: removed": "Delete the call of `raise_feature_level`",
    "raftify-cli member raise-feature-level: removed": "Delete the command `raise-feature-level`",
    "raftify.core.Entry*decoded*: removed": "Keep such objects in your own table",
    "raftify*.MemStorage.add_finished_file: removed": "through `create_snapshot_sink`",
}

EDITS = [
    Edit(
        "docs/installation.md",
        old="raftify-cli 0.4.0",
        new="raftify-cli 0.5.0",
        step="Install 0.5",
    ),
]

#: The edits of command lines that test_names.py parses, and that no page runs.
COMMAND_EDITS = [
    Edit(
        "docs/reference/compatibility.md",
        old=" and `raftify-cli member raise-feature-level`",
        new="",
        step="Delete the command `raise-feature-level`",
    ),
]
