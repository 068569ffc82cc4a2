"""The two ends of a typed rejection: the member describes it, and the caller restores it.

`rejections.py` does the work. It is imported at the first use, because it loads msgspec.
"""

from __future__ import annotations

from raftify.errors import QueryFailed, RaftifyError, RejectEntry


def details_of(error: RejectEntry) -> bytes:
    """Return the class and the attributes of `error`, as JSON."""
    from raftify.entries.rejections import encode_details  # noqa: PLC0415 - loads msgspec

    return encode_details(error)


def for_caller(error: RaftifyError) -> RaftifyError:
    """Return the subclass that `apply` has raised, or else `error`.

    A QueryFailed gets the RejectEntry that `query` has raised as its `__cause__`.
    """
    if not error._details:
        return error
    from raftify.entries.rejections import decode_details  # noqa: PLC0415 - loads msgspec

    if isinstance(error, QueryFailed):
        error.__cause__ = decode_details(error._details, "")
    return decode_details(error._details, str(error)) if type(error) is RejectEntry else error
