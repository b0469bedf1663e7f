"""The Ray Data source and sink behind `Scan.to_ray` and `Table.write_partitions`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

import ray.data
from ray.data.block import Block, BlockMetadata

from . import frames
from .engines import WriteJob
from .sync import Part, Scan


def _blocks(layout: frames.Layout, part: Part[Any]) -> Iterator[Block]:
    blocks = frames.blocks(layout, part)
    # An empty slice still has columns.
    yield next(blocks, layout.join([]))
    yield from blocks


class SkeinDatasource(ray.data.Datasource):
    def __init__(self, layout: frames.Layout, parts: list[Part[Any]]) -> None:
        super().__init__()
        self._layout = layout
        self._parts = parts

    def estimate_inmemory_data_size(self) -> None:
        return None

    def get_read_tasks(
        self, parallelism: int, per_task_row_limit: int | None = None, data_context: object = None
    ) -> list[ray.data.ReadTask]:
        unknown = BlockMetadata(num_rows=None, size_bytes=None, input_files=None, exec_stats=None)
        schema = self._layout.join([]).schema
        readers = [partial(_blocks, self._layout, it) for it in self._parts]
        return [ray.data.ReadTask(it, unknown, schema, per_task_row_limit) for it in readers]


class SkeinDatasink(ray.data.Datasink):
    def __init__(self, job: WriteJob) -> None:
        self._job = job
        self.rows = 0

    def write(self, blocks: Iterable[Block], ctx: object) -> int:
        return self._job.write(blocks)

    def on_write_complete(self, write_result: Any) -> None:
        self.rows = sum(map(int, write_result.write_returns))


def read(scan: Scan[Any], values: frames.Values) -> ray.data.Dataset:
    parts = frames.untyped_parts(scan)
    source = SkeinDatasource(frames.sample(scan, values), parts)
    return ray.data.read_datasource(source, override_num_blocks=len(parts))


def write(dataset: ray.data.Dataset, job: WriteJob) -> int:
    dataset.write_datasink(sink := SkeinDatasink(job))
    return sink.rows
