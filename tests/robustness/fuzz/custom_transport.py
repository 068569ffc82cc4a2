"""The target for the route of `Raft.handle`."""

from __future__ import annotations

from random import Random

from raftify.testing.simulation import SimulatedCluster
from raftify.testing.simulation.transport import with_secret
from raftify.transport.custom.remote import WRONG_SECRET, Signer
from raftify.transport.handshake import peer_metadata
from raftify.transport.rpcs import RPCS
from raftify.wire import raft_service_pb2 as pb
from raftify.wire.framing import pack_batch
from tests.robustness.fuzz.cluster import HashChain, run_scenario
from tests.robustness.fuzz.inputs import chance, change_message, damaged, message, steps
from tests.support.inspection import inside

#: The request of each method. The core's target covers the contents of messages.
_REQUESTS = {
    **{name: rpc.request for name, rpc in RPCS.items()},
    "ProposeStream": pb.ProposeBatch,
    "InstallSnapshot": pb.SnapshotChunk,
    "Messages": None,
}


def handle(random: Random) -> None:
    """Only a request with the exact signature gets a signed response. No request fails a node."""

    async def scenario(cluster: SimulatedCluster[HashChain]) -> None:
        cluster.has_custom_transport = True
        leader, follower = await cluster.start(2, first_leader=1)
        signer = Signer(with_secret(cluster.config))
        as_member = peer_metadata(inside(follower).transport._service.handshake(1))  # type: ignore[attr-defined]
        step = pb.NetworkRequest()
        for _ in steps(random, 12):
            if not leader.running:
                return
            if not step.method or chance(random, 0.5):
                method = random.choice([*_REQUESTS, *["Messages", "InstallSnapshot"] * 3])
                step = pb.NetworkRequest(call_id=random.randbytes(1), method=method)
                for key, value in as_member if chance(random, 0.5) else ():
                    step.metadata.add(key=key, value=value)
            else:
                step.step += 1
            kind = _REQUESTS.get(step.method)
            data = pack_batch([]) if kind is None else message(random, kind).SerializeToString()
            step.data = damaged(random, data)
            if chance(random, 0.3):
                change_message(random, step)
            step.timeout_ms = 200
            signed = signer.sign_request(damaged(random, step.SerializeToString(), 0.1))
            request = damaged(random, signed.encode(), 0.1)
            response = await leader.call(lambda raft: raft.handle(request))  # noqa: B023
            if request == signed.encode():
                assert signed.verify_response(response) is not None
            else:
                assert response == WRONG_SECRET

    run_scenario(0, scenario)
