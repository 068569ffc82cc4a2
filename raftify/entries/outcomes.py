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
    """Return the RejectEntry or its subclass that `apply` or `query` has raised, or `error`."""
    if not error._details:
        return error
    from raftify.entries.rejections import decode_details  # noqa: PLC0415 - loads msgspec

    if isinstance(error, QueryFailed):
        return decode_details(error._details, "")
    return decode_details(error._details, str(error)) if type(error) is RejectEntry else error
