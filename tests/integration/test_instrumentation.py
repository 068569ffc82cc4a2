"""Nodes and clients work beside the gRPC integrations of OpenTelemetry and Sentry.

These libraries change their process permanently, so each case runs in a new process.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftify.settings.tls import generate_secret
from tests.integration import instrumented_program
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.real]

SECRET = generate_secret()


@pytest.mark.parametrize("library", ["opentelemetry", "sentry"])
@pytest.mark.parametrize(
    ("order", "settings"),
    [("before", {}), ("after", {"RAFTIFY_SECRET": SECRET})],
    ids=["before the import", "after the import, with TLS"],
)
def test_a_cluster_works_and_the_calls_of_the_program_are_traced(
    library: str, order: str, settings: dict[str, str]
) -> None:
    addresses = [free_address() for _ in range(3)]
    result = subprocess.run(
        [sys.executable, "-m", instrumented_program.__name__, library, order, *addresses],
        cwd=Path(__file__).parents[2],
        env={**os.environ, **settings},
        capture_output=True,
        text=True,
        timeout=55,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    spans = json.loads(result.stdout.splitlines()[-1])
    # The program's client and its server have one span each.
    assert sum(instrumented_program.OWN_METHOD in name for name in spans) == 2
    assert not [name for name in spans if "raftify" in name]
