"""A CSV file with the samples of a run.

They are not kept in memory, because the program also measures its own memory.
"""

from __future__ import annotations

import csv
from dataclasses import asdict, fields
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from tests.robustness.process_metrics import Sample

_TYPES: dict[str, type[Any]] = {"str": str, "int": int, "float": float}


class SampleFile:
    """A CSV file of samples. `latest` has the last sample of each process."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.latest: dict[str, Sample] = {}

    def __enter__(self) -> Self:
        self._file = self._path.open("w", newline="", encoding="utf-8")
        self._writer = csv.DictWriter(self._file, [field.name for field in fields(Sample)])
        self._writer.writeheader()
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._file.close()

    def add(self, sample: Sample) -> None:
        self._writer.writerow(asdict(sample))
        self.latest[sample.who] = sample

    def read(self) -> list[Sample]:
        """Return all samples written so far."""
        self._file.flush()
        with self._path.open(newline="", encoding="utf-8") as file:
            return [Sample(**_typed(row)) for row in csv.DictReader(file)]


def _typed(row: dict[str, str]) -> dict[str, Any]:
    return {field.name: _TYPES[str(field.type)](row[field.name]) for field in fields(Sample)}
