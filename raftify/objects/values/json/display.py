"""Shows values whose types are unknown, such as the arguments of a job.

MessagePack describes itself, so the bytes suffice for the forms of `writer.py`. But this JSON is
only for reading: it does not say whether "1.5" was a `str` or a `Decimal`. `records.py` has the
exact conversion of a record, which needs the stored shape.
"""

from __future__ import annotations

from raftify.errors import MalformedMessage
from raftify.objects.values.codec import unpack
from raftify.objects.values.forms.basic import Mismatch
from raftify.objects.values.json.text import Json
from raftify.objects.values.json.writer import write_untyped


def show_value(data: bytes) -> Json:
    """Return a value for `json.dumps`, or raise MalformedMessage. A secret is hidden."""
    try:
        return write_untyped(unpack(data))
    except Mismatch as error:
        raise MalformedMessage(f"cannot decode the record: {error}") from None
