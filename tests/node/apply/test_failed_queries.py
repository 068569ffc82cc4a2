"""The errors that the caller of a failed `query` gets."""

import logging

import pytest

from raftify import QueryFailed, RejectEntry
from raftify.testing.simulation import simulate
from raftify.testing.suites.state_machine import StateMachineSuite
from tests.support.machines import Tally

pytestmark = pytest.mark.slow
STORED = "a stored password"


class Missing(RejectEntry, KeyError):
    pass


class Failing(Tally):
    def query(self, data):
        kinds = {b"missing": Missing, b"bug": KeyError, b"unfinished": NotImplementedError}
        raise kinds[data](STORED)


class AsyncFailing(Failing):
    async def query(self, data):
        return super().query(data)


@pytest.mark.parametrize("machine", [Failing, AsyncFailing])
def test_only_a_rejection_shows_its_text_to_the_caller(machine, caplog):
    async def scenario(cluster):
        await cluster.start(3, first_leader=1)
        client = cluster.client()
        callers = [client, cluster.client(spread_reads=True), cluster.nodes[2].raft]
        for caller in callers * 3:
            with pytest.raises(Missing) as missing:
                await caller.query(b"missing")
            assert missing.value.args == (STORED,)
            for query, kind in [(b"bug", "KeyError"), (b"unfinished", "NotImplementedError")]:
                with pytest.raises(QueryFailed, match=rf"{kind} at test_failed_queries") as failed:
                    await caller.query(query)
                assert STORED not in str(failed.value)

    simulate(scenario, machine=machine, logger=logging.getLogger("failed queries"))
    logged = [each for each in caplog.records if each.exc_info and "query of" in each.getMessage()]
    assert 1 <= len(logged) <= 3  # once on each member that has answered
    assert {each.exc_info[1].args for each in logged} == {(STORED,)}


def test_the_suite_accepts_a_query_that_rejects():
    class Suite(StateMachineSuite):
        def make(self):
            return Failing()

        def entries(self):
            return [b"a"]

        def queries(self):
            return [self.query]

    suite = Suite()
    suite.query = b"missing"
    suite.test_query_does_not_change_the_state()
    suite.query = b"bug"
    with pytest.raises(KeyError):
        suite.test_query_does_not_change_the_state()
