"""Choose the records that a process sends to the daemon, so that a flood costs the daemon no more than usual."""

from __future__ import annotations

import random
from collections import defaultdict
from typing import Any, TypedDict

from msgspec import to_builtins

from yrnode.relay.protocol.request_record import RequestRecord

SAMPLE_SIZE = 32


class RecordSample(TypedDict):
    """A uniform sample of `count` requests of clients. Each record is a `RequestRecord`."""

    count: int
    records: list[dict[str, Any]]


class RecordSampler:
    """Keeps a uniform sample of each `RequestRecord.stratum` since the last report.

    Many good requests thus cannot hide a few failed ones, nor the other way around.
    """

    def __init__(self) -> None:
        self._reservoirs: defaultdict[object, _Reservoir] = defaultdict(_Reservoir)

    def add(self, record: RequestRecord) -> None:
        self._reservoirs[record.stratum].add(record)

    def take_samples(self) -> list[RecordSample]:
        return [reservoir.take() for reservoir in self._reservoirs.values() if reservoir.count]


class _Reservoir:
    def __init__(self) -> None:
        self.count = 0
        self._records: list[RequestRecord] = []

    def add(self, record: RequestRecord) -> None:
        self.count += 1
        if self.count <= SAMPLE_SIZE:
            self._records.append(record)
        elif (position := random.randrange(self.count)) < SAMPLE_SIZE:  # noqa: S311  not a secret
            self._records[position] = record

    def take(self) -> RecordSample:
        # `asdict` would cost a tenth of the CPU time of a request.
        sample = RecordSample(count=self.count, records=to_builtins(self._records))
        self.count = 0
        self._records = []
        return sample
