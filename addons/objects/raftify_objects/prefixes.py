"""The prefixes with which a member tells the requests of raftify from the calls of a class.

A member receives each request and query as bytes. Most are plain calls of a command or a query. The
others are calls with an idempotency key, requests of an operator, and queries of the tools and the
watches. This module only defines their prefixes. `member.py` checks them, except for
`FENCE_PREFIX` and `KEY_PREFIX`, which `leader/calls/fences.py` checks. The request for a command
begins with the header of its `Session`. A fence, an idempotency key and the call follow in this
order, and the first two are optional. `ADMINISTRATOR_PREFIX` and then `JSON_PREFIX` can precede the
header; `leader/pipeline.py` checks these two.

A plain call is a MessagePack array. No MessagePack value begins with the byte 0xC1, so each prefix
begins with that byte. No prefix is the beginning of another one, or of the header of a `Session`.
So the order in which a member checks the prefixes does not matter.
"""

from __future__ import annotations

from typing import Final

#: Begins a call with an idempotency key, after the header of the session. One byte with the length
#: of the key, the key and the call follow.
KEY_PREFIX: Final = b"\xc1k"
#: Precedes the header of the session if the caller acts as an administrator, and so can call
#: internal commands. The leader refuses the request unless the caller has that role.
ADMINISTRATOR_PREFIX: Final = b"\xc1A"
#: Precedes the header of the session, or a query, if the arguments and the result are JSON.
JSON_PREFIX: Final = b"\xc1J"
#: Begins a request with a query that a follower passes to the leader, because its own release
#: cannot read the data. Only members and administrators may send it. A query has no caller, so an
#: administrator also sends JSON to a `Node` like this, with `ADMINISTRATOR_PREFIX` after this one.
RELAY_PREFIX: Final = b"\xc1relay"
#: A complete query for the list of the commands and queries that a JSON call can name.
METHODS_QUERY: Final = b"\xc1methods"
#: Begins a call through a held lock, after the header of the session. The fence follows, and then
#: `KEY_PREFIX` or the call.
FENCE_PREFIX: Final = b"\xc1f"
#: Begins an operator's request to retry, drop or resume jobs. An encoded `Operate` follows,
#: or the `Survived` of a former leader.
OPERATE_PREFIX: Final = b"\xc1jobs"
#: Begins the query or an administrator's request for a page of records, and its response. A
#: `PageRequest` or a `RecordPage` follows.
PAGE_PREFIX: Final = b"\xc1records"
#: Begins the request of a worker. An encoded `WorkRequest` follows.
WORK_PREFIX: Final = b"\xc1work"
#: Begins the request for the stream that tells a worker about due jobs; see `due_jobs_request`.
DUE_JOBS_PREFIX: Final = b"\xc1due"
#: A complete query with an empty response. It waits until the member can answer queries.
EMPTY_QUERY: Final = b"\xc1empty"
#: Begins the query for `ChangeHistory.position`. The `WatchRequest` of a new watch can follow.
POSITION_QUERY: Final = b"\xc1position"
