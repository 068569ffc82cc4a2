"""A few seeds of `sqlite_model.py`."""

from __future__ import annotations

import pytest

from addons.objects.tests.state.indexes.sqlite_model import Model
from raftify_objects.state.tables import indexed_table


@pytest.mark.parametrize("seed", range(6))
def test_indexes_answer_like_sqlite(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if seed % 2:
        monkeypatch.setattr(indexed_table, "_FEW_RECORDS", 0)  # so that records are released
    model = Model(seed)
    model.run(100)
    assert model.seen["inner command"]
