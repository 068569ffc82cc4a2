"""These tests use the fixture of the framework's tests."""

from __future__ import annotations

from tests.compatibility.conftest import same_machine  # noqa: F401 - a fixture
