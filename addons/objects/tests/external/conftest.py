"""Adds the logs of the machines to the report of a failed test."""

from tests.external.operations.conftest import pytest_runtest_makereport  # noqa: F401 - a hook
