"""Deterministic simulation of a cluster in virtual time.

See docs/state-machines/testing.md.

Provisional: a minor release can change this module.
"""

from raftify.testing.simulation.cluster import (
    SimulatedCluster,
    SimulationResult,
    simulate,
)
from raftify.testing.simulation.disk import SimulatedDisk
from raftify.testing.simulation.network import LinkConditions, SimulatedNetwork
from raftify.testing.simulation.node import SimulatedNode
from raftify.testing.simulation.observer import InvariantFailure, NodeView, Observer
from raftify.testing.simulation.trace import Trace, sequence_diagram

__all__ = [
    "InvariantFailure",
    "LinkConditions",
    "NodeView",
    "Observer",
    "SimulatedCluster",
    "SimulatedDisk",
    "SimulatedNetwork",
    "SimulatedNode",
    "SimulationResult",
    "Trace",
    "sequence_diagram",
    "simulate",
]
