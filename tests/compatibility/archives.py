"""The archives in `releases/`, and the start of a node with their data.

early-format-1  written by commit 54fb413d; see scripts/generate/release_data.py
format-1        the same for commit 156cbd9c, which is release 0.3.0
format-2        the same for commit 618bac5d; commit 8635ec50, which is release 0.4.0, writes the
                same format
format-3        the same for release 0.5.0
0.3.0           one small node with its report; see test_old_node.py
development     still earlier commits, and removed add-ons; see test_unsupported.py
"""

import tarfile
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import patch

from raftify import Config
from raftify.cli.main import main

RELEASES = Path(__file__).with_name("releases")
#: Users have such data. If a test fails with it, correct the code, and never the archive.
HASHES = {
    "0.3.0": "ec709ff8b37ac69026da22a571d624454ab78b51786adfb437040d47f324e196",
    "development": "a01ec32ae110df82a2c4269b9faca65580f55381594749b1073555d4d07c1828",
    "early-format-1": "ae4adfe467a346230fa13a3d109c4b1a4b06767f3392043fe773f8ddf0968fd5",
    "format-1": "fdcfcca91926ee84d6a51aa3c53cab1871e076acef91288601c4950463d977dc",
    "format-2": "43675cdf068a73217415938743bc8419b89d73842df835cecd8b2995117a916a",
    "format-3": "dc2fa420ccfd386cf0c618fd347cf107b4f7826ea18e07a35e0fd4df89507756",
}
#: The wall clock while an archive is written.
WRITTEN = datetime(2026, 1, 1, tzinfo=UTC)
SHORT_TICKS = Config(cluster_id="compatibility", tick_interval=0.02)


def unpack(name, directory, folder=""):
    """Write the files of an archive to `directory`; with `folder`, only the files in that one."""
    with tarfile.open(RELEASES / f"{name}.tar.xz") as tar:
        for member in tar:
            if Path(member.name).is_relative_to(folder) and (file := tar.extractfile(member)):
                path = directory / Path(member.name).relative_to(folder)
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(file.read())


def node_options(address, data_dir):
    """Return the arguments for the only member of a cluster."""
    return {
        "address": address,
        "cluster": [address],
        "data_dir": data_dir,
        "name": "one",
        "config": SHORT_TICKS,
    }


def restore(backup, data_dir, address, *options):
    """Run `raftify-cli restore`, and return its exit code."""
    options = [f"--data-dir={data_dir}", f"--address={address}", *options]
    # Another program can use the port in the backup, and the clock can be before its time.
    with patch("raftify.cli.backup.prepare_restore", return_value=0):
        return main(["restore", str(backup), *options])


def data_of(files, source, address, *options):
    """Return the data directory for `source` in the unpacked `files`. A backup is restored."""
    if source != "backup":
        return files / source
    assert restore(files / "backup", files / "restored", address, *options) == 0
    return files / "restored"
