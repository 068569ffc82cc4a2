"""No file of the records is opened through a symbolic link."""

from __future__ import annotations

from pathlib import Path

from raftify_objects.store.replica import Replica
from tests.storage.test_links import check_link_is_refused


def test_no_file_of_the_records_is_opened_through_a_link(tmp_path: Path) -> None:
    data, other = tmp_path / "data", tmp_path / "other"
    for path in (data, other):  # these can be links
        path.with_suffix(".real").mkdir()
        path.symlink_to(path.with_suffix(".real"))
    (replica := Replica(data)).reset()
    replica.close(b"checkpoint")
    (data / "records/CURRENT.new").touch()

    paths = [*data.rglob("*")]
    assert {"records", "CLEAN"} < {path.name for path in paths}
    for path in paths:
        check_link_is_refused(path, other, [replica.read_checkpoint, replica.reset])
