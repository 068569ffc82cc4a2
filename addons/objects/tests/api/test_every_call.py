"""Each public call of the add-on has a test with invalid arguments, or a documented reason."""

from __future__ import annotations

from tests.api.test_every_call import calls_without_a_reason, unused_reasons

PACKAGES = ["raftify_objects"]
#: The test of each call, or why it needs none, by name or pattern.
REASONS = {
    "Table*": "created by a command or a read; tested in addons/objects/tests/state",
    **dict.fromkeys(
        ["Index*", "Matches*", "index"], "tested in addons/objects/tests/state/indexes"
    ),
    **dict.fromkeys(["HeldLock*", "LockHolder*", "Locks*"], "tested in addons/objects/tests/locks"),
    **dict.fromkeys(["Migration*", "each"], "tested in addons/objects/tests/upgrades"),
    **dict.fromkeys(
        ["State", "StoredAs"], "checked with the class; tested in addons/objects/tests"
    ),
    **dict.fromkeys(
        ["Context.*", "Cron", "Effect*", "Scheduled*", "effect"],
        "tested in addons/objects/tests/jobs",
    ),
    **dict.fromkeys(
        ["open_backup", "BackupReader"], "tested in addons/objects/tests/api/test_open_backup.py"
    ),
    **dict.fromkeys(["Node*", "Client*", "command", "query"], "tested in test_arguments.py"),
    **dict.fromkeys(["Change*", "ClusterWatch", "Context"], "a return value"),
}


def test_every_public_call_has_a_test_or_a_reason() -> None:
    assert calls_without_a_reason(PACKAGES, REASONS) == set()


def test_all_reasons_are_used() -> None:
    assert unused_reasons(PACKAGES, REASONS) == []
