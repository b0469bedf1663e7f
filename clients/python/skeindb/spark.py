"""A data source for Spark 4. All partitions read one snapshot.

    spark.dataSource.register(skeindb.spark.SkeinDataSource)
    spark.read.format("skein").option("table", "orders").option("slices", 16).load()

The options are `table`, `contacts`, `token`, `ca`, `slices` (by default 16), `prefix`, `at`, and
`values` (`json` or `bytes`). Without `at`, each action reads a new snapshot or reuses an earlier
one, as Spark plans it. A schema may name `key`, `time`, `author`, and `value` or its fields.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pyarrow as pa
from pyspark.sql.datasource import DataSource, DataSourceReader, InputPartition
from pyspark.sql.pandas.types import from_arrow_schema, to_arrow_schema
from pyspark.sql.types import StructType

from . import frames
from .errors import Invalid
from .sync import Part, Scan, connect

_OPTIONS = {"table", "contacts", "token", "ca", "slices", "prefix", "at", "values"}


class SkeinDataSource(DataSource):
    """The format `skein`."""

    _layout: frames.Layout | None = None

    @classmethod
    def name(cls) -> str:
        return "skein"

    def _scan(self) -> Scan[Any]:
        options = self.options
        if "table" not in options or set(options) - _OPTIONS:
            raise Invalid("options", f"`table` is required; valid options: {sorted(_OPTIONS)}")
        contacts = options.get("contacts", "localhost:7070")
        client = connect(contacts, token=options.get("token"), ca=options.get("ca"))
        return client.table(options["table"]).scan(
            prefix=options.get("prefix", ""),
            at=int(options["at"]) if "at" in options else None,
            slices=int(options.get("slices", 16)),
        )

    def schema(self) -> StructType:
        self._layout = frames.sample(self._scan(), self.options.get("values"))
        return from_arrow_schema(self._layout.join([]).schema)

    def reader(self, schema: StructType) -> DataSourceReader:
        scan, wanted = self._scan(), to_arrow_schema(schema)
        layout = self._layout
        if layout is None:
            # The application has given a schema.
            members = [it for it in wanted if it.name not in ("key", "time", "author")]
            if [it.name for it in members] == ["value"]:
                values = members[0].type
            else:
                values = pa.schema([it.with_name(frames.field_name(it.name)) for it in members])
            layout = frames.sample(scan, self.options.get("values", values))
        return _Reader(scan.parts(), layout, wanted)


class _Reader(DataSourceReader):
    def __init__(self, parts: list[Part[Any]], layout: frames.Layout, schema: pa.Schema) -> None:
        self._parts = parts
        self._layout = layout
        self._schema = schema

    def partitions(self) -> list[InputPartition]:
        return [InputPartition(part.number) for part in self._parts]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        for table in frames.blocks(self._layout, self._parts[partition.value]):
            yield from table.select(self._schema.names).cast(self._schema).to_batches()
