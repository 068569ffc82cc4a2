"""Adds the logs of the machines to the report of a failed test."""

from __future__ import annotations

from collections.abc import Generator

import pytest

from tests.external.operations.machines import Site


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and isinstance(item, pytest.Function):
        for fixture in item.funcargs.values():
            # The fixture of the runbooks is a cluster that has a site.
            site = getattr(fixture, "site", fixture)
            if isinstance(site, Site):
                report.sections.append(("the last lines of the logs", site.log_tails()))
    return report
