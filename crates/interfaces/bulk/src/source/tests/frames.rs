//! Parquet as pandas and polars write it.

use super::*;
use crate::export::ExportFormat;
use ::parquet::basic::{LogicalType, Repetition, Type as PhysicalType};
use ::parquet::data_type::{ByteArray, ByteArrayType, DoubleType, Int64Type};
use ::parquet::file::metadata::KeyValue;
use ::parquet::file::reader::{FileReader as _, SerializedFileReader};
use ::parquet::file::writer::SerializedFileWriter;
use ::parquet::record::RowAccessor as _;
use ::parquet::schema::types::Type;

/// pyarrow's schema for `id: int64, a: duration[s], b: duration[ms], c: duration[ns]`.
const DURATIONS: &str = "\
    /////wABAAAQAAAAAAAKAAwABgAFAAgACgAAAAABBAAMAAAACAAIAAAABAAIAAAABAAAAAQAAACcAAAAXAAAADAAAAAE\
    AAAAhP///wAAARIQAAAAFAAAAAQAAAAAAAAAAQAAAGMAAACy////AAADAKz///8AAAESEAAAABgAAAAEAAAAAAAAAAEA\
    AABiAAAABAAEAAQAAADU////AAABEhAAAAAYAAAABAAAAAAAAAABAAAAYQAGAAgABgAGAAAAAAAAABAAFAAIAAYABwAM\
    AAAAEAAQAAAAAAABAhAAAAAcAAAABAAAAAAAAAACAAAAaWQAAAgADAAIAAcACAAAAAAAAAFAAAAA";
/// pyarrow's schema for `id`, a month from pandas.
const PERIOD: &str = "\
    /////xABAAAQAAAAAAAKAAwABgAFAAgACgAAAAABBAAMAAAACAAIAAAABAAIAAAABAAAAAEAAAAYAAAAAAASABgACAAG\
    AAcADAAAABAAFAASAAAAAAABAhQAAACwAAAACAAAABAAAAAAAAAAAgAAAGlkAAACAAAATAAAAAQAAADE////HAAAAAQA\
    AAANAAAAcGFuZGFzLnBlcmlvZAAAABQAAABBUlJPVzpleHRlbnNpb246bmFtZQAAAAAIAAwABAAIAAgAAAAcAAAABAAA\
    AA0AAAB7ImZyZXEiOiAiTSJ9AAAAGAAAAEFSUk9XOmV4dGVuc2lvbjptZXRhZGF0YQAAAAAIAAwACAAHAAgAAAAAAAAB\
    QAAAAA==";
/// The schemas of polars for `id: Int128` and `id: UInt128`.
const WIDE_INTEGERS: [&str; 2] = [
    "/////3cAAAAEAAAA8v///xQAAAAEAAEAAAAKAAsACAAKAAQA+P///wwAAAAIAAgAAAAEAAEAAAAEAAAA7P///zgAAAAg\
     AAAAGAAAAAECAAAQABIABAAQABEACAAAAAwAAAAAAPT///+AAAAAAQAAAAgACQAEAAgAAgAAAGlkAA==",
    "/////3MAAAAEAAAA8v///xQAAAAEAAEAAAAKAAsACAAKAAQA+P///wwAAAAIAAgAAAAEAAEAAAAEAAAA7P///zQAAAAg\
     AAAAGAAAAAECAAAQABIABAAQABEACAAAAAwAAAAAAPb///+AAAAAAAAGAAgABAACAAAAaWQA",
];

enum Value<'a> {
    Integer(i64),
    Double(f64),
    Text(&'a str),
    Binary(&'a str),
}

/// A file with one row.
fn file(columns: &[(&str, Value<'_>)], metadata: &[(&str, &str)]) -> Vec<u8> {
    let field = |(name, value): &(&str, Value<'_>)| {
        let (physical, logical) = match value {
            Value::Integer(_) => (PhysicalType::INT64, None),
            Value::Double(_) => (PhysicalType::DOUBLE, None),
            Value::Text(_) => (PhysicalType::BYTE_ARRAY, Some(LogicalType::String)),
            Value::Binary(_) => (PhysicalType::BYTE_ARRAY, None),
        };
        let builder = Type::primitive_type_builder(name, physical).with_repetition(Repetition::REQUIRED);
        Arc::new(builder.with_logical_type(logical).build().unwrap())
    };
    let schema = Type::group_type_builder("rows").with_fields(columns.iter().map(field).collect());
    let mut writer =
        SerializedFileWriter::new(Vec::new(), Arc::new(schema.build().unwrap()), Arc::default()).unwrap();
    let mut group = writer.next_row_group().unwrap();
    for (_, value) in columns {
        let mut column = group.next_column().unwrap().unwrap();
        let written = match value {
            Value::Integer(it) => column.typed::<Int64Type>().write_batch(&[*it], None, None),
            Value::Double(it) => column.typed::<DoubleType>().write_batch(&[*it], None, None),
            Value::Text(it) | Value::Binary(it) => {
                column.typed::<ByteArrayType>().write_batch(&[ByteArray::from(*it)], None, None)
            }
        };
        written.unwrap();
        column.close().unwrap();
    }
    group.close().unwrap();
    for (key, value) in metadata {
        writer.append_key_value_metadata(KeyValue::new((*key).to_owned(), (*value).to_owned()));
    }
    writer.into_inner().unwrap()
}

#[test]
fn durations_are_stored_in_seconds() {
    let columns =
        [("id", 1), ("a", 90), ("b", -1500), ("c", 10)].map(|(name, it)| (name, Value::Integer(it)));
    assert_eq!(
        read("-", "--key id", file(&columns, &[("ARROW:schema", DURATIONS)])),
        [ok("1", r#"{"id":1,"a":90.0,"b":-1.5,"c":0.00000001}"#)]
    );
    assert_stops("-", "--key id", file(&columns, &[("ARROW:schema", &DURATIONS[..80])]), &["damaged"]);
}

#[test]
fn a_period_is_rejected_by_name() {
    let pandas = r#"{"columns":[{"name":"id","numpy_type":"period[M]"}]}"#;
    for metadata in [("ARROW:schema", PERIOD), ("pandas", pandas)] {
        let bytes = file(&[("id", Value::Integer(674))], &[metadata]);
        assert_stops("-", "--key id", bytes, &["column \"id\"", "period"]);
    }
}

#[test]
fn an_export_survives_the_loss_of_its_annotations_and_integers() {
    let value = r#"{"big":9007199254740993,"n":5,"none":null,"tags":["x"]}"#;
    let lines = round_trips::line("k", value) + &round_trips::line("l", "{}");
    let export = Bytes::from(round_trips::convert(&lines, ExportFormat::Parquet));
    let export = SerializedFileReader::new(export).unwrap();
    let row = export.get_row_iter(None).unwrap().next().unwrap().unwrap();
    let names = Vec::from_iter(row.get_column_iter().map(|(name, _)| name.as_str()));
    assert_eq!(names, ["skein:key", "big", "n", "none", "tags:json", "skein:exact"]);
    let (tags, exact) = (row.get_string(4).unwrap().as_str(), row.get_string(5).unwrap().as_str());
    for (tags, exact) in
        [(Value::Text(tags), Value::Text(exact)), (Value::Binary(tags), Value::Binary(exact))]
    {
        let columns = [
            ("skein:key", Value::Text("k")),
            ("big", Value::Double(9_007_199_254_740_992.0)),
            ("n", Value::Double(5.0)),
            ("none", Value::Text("edited")),
            ("tags:json", tags),
            ("__index_level_0__", Value::Integer(0)),
            ("skein:exact", exact),
        ];
        assert_eq!(read("-", "", file(&columns, &[])), [ok("k", &value.replace("null", "\"edited\""))]);
    }
}

#[test]
fn the_loss_of_the_exact_column_is_reported() {
    let columns = [("skein:key", Value::Text("k")), ("a:json", Value::Text("[1]"))];
    let (rows, notices) = import("-", "", file(&columns, &[])).unwrap();
    assert_eq!(rows, [ok("k", r#"{"a":[1]}"#)]);
    assert!(notices.contains("skein:exact"), "{notices}");
}

#[test]
fn fields_with_the_names_of_special_columns_survive() {
    let value = r#"{"a":[1],"a:json":"[2]","__index_level_0__":7,"b":2.0}"#;
    round_trips::assert_survives(&round_trips::line("k", value));
}

#[test]
fn a_128_bit_integer_is_rejected_by_name() {
    for schema in WIDE_INTEGERS {
        let bytes = file(&[("id", Value::Binary("0123456789abcdef"))], &[("ARROW:schema", schema)]);
        assert_stops("-", "--key id", bytes, &["column \"id\"", "Int128"]);
    }
}
