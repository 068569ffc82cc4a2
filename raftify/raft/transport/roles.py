"""The roles of callers. The table in rpcs.py says which roles may make each call."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class CallerRole(StrEnum):
    """Decides which calls a caller may make."""

    #: A node in the membership that has proved its store id.
    MEMBER = "member"
    #: A node that is not in the membership. It can ask for the leader and ask to join.
    NON_MEMBER = "non-member"
    ADMINISTRATOR = "administrator"
    CLIENT = "client"
    READ_ONLY = "read-only client"


@dataclass(frozen=True, slots=True)
class Caller:
    """The verified facts about a caller. Without TLS, each caller is an administrator.

    Attributes:
        machine_name: the name in a member certificate; empty for other callers.
        node_id: the id of a member; 0 for other callers.
    """

    role: CallerRole = CallerRole.ADMINISTRATOR
    machine_name: str = ""
    node_id: int = 0
