"""`RaftServiceClient`, for programs that are not members.

client.py       the class and its calls
endpoints.py    the connections, and the search for the leader
routing.py      the member for each call, and the repetitions
membership.py   the changes of the membership, also for `Raft`
waits.py        `wait_for`, also for `Raft`
"""
