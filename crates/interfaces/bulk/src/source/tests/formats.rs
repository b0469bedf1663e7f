//! JSON in its various forms, compression, keys and Parquet.

use super::*;
use ::parquet::data_type::{ByteArrayType, DoubleType, Int32Type, Int64Type, Int96, Int96Type};
use ::parquet::file::writer::SerializedFileWriter;
use ::parquet::schema::parser::parse_message_type;
use std::io::Write as _;

#[test]
fn arrays_and_indented_objects_give_the_rows_of_json_lines() {
    let expected = [ok("1", r#"{"id":1,"a":"} \" ]"}"#), ok("2", r#"{"id":2,"a":[1.50]}"#)];
    for text in [
        r#"[{"id":1,"a":"} \" ]"}, {"id":2,"a":[1.50]}]"#,
        "\u{feff}[\r\n {\r\n  \"id\": 1,\r\n  \"a\": \"} \\\" ]\"\r\n },\r\n {\"id\":2,\"a\":[1.50]},\r\n]\r\n",
        "{\n \"id\": 1, \"a\": \"} \\\" ]\"\n}\n{\n \"id\": 2, \"a\": [1.50]\n}\n",
    ] {
        assert_eq!(read("-", "--key id", text), expected, "{text}");
    }
    assert_eq!(read("-", "--key id", "[]"), []);
    assert_eq!(
        read("-", "--key id", "[\n{\n\"id\": 1,\n\"a\": x\n}\n]"),
        [Err((4, "expected value".to_owned()))]
    );
    assert_stops("-", "--key id", "[{\"id\":1},\n", &["no closing bracket"]);
    assert_stops("-", "--key id", "[{\"id\":1},\n{\"id\":", &["begins on line 2"]);
    assert_stops("-", "--key id", "[{\"id\":1},\n7]", &["line 2: expected a JSON object"]);
}

#[test]
fn the_usual_mistakes_in_json_are_named() {
    for (line, cause) in [
        ("{\"id\":1,\"n\":NaN}", "no NaN"),
        ("{\"id\":1,\"n\":-Infinity}", "no NaN or Infinity"),
        ("{\"id\":1, }", "no comma after"),
        ("{'id':1}", "double quotes"),
        ("// rows", "no comments"),
        ("{\"id\":1},", "--format json"),
        ("{\"id\":1}\r{\"id\":2}", "lone CR"),
    ] {
        let rows = read("a.jsonl", "--key id", line);
        assert!(matches!(&rows[..], [Err((1, why))] if why.contains(cause)), "{rows:?}");
    }
}

#[test]
fn compressed_files_are_read_and_truncated_ones_are_not() {
    let gzip = |text: &str| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(text.as_bytes()).unwrap();
        encoder.finish().unwrap()
    };
    let zstd = |text: &str| zstd::encode_all(text.as_bytes(), 1).unwrap();
    for compress in [gzip, zstd] {
        let bytes = [compress("id,n\na,1\n"), compress("b,2\n")].concat();
        for name in ["a.csv.gz", "-"] {
            let rows = read(name, "--key id --numbers", &bytes);
            assert_eq!(rows, [ok("a", r#"{"id":"a","n":1}"#), ok("b", r#"{"id":"b","n":2}"#)]);
        }
        let lines = compress("{\"id\":1}\n{\"id\":2}\n");
        assert_eq!(read("-", "--key id", &lines).len(), 2);
        assert!(import("-", "--key id", &lines[..lines.len() - 3]).is_err());
    }
    assert_stops("a.xlsx", "--key id", b"PK\x03\x04\x14\0", &["save it as CSV"]);
    assert_eq!(read("-", "--key BZ", "BZ\n1\n"), [ok("1", r#"{"BZ":"1"}"#)]);
}

#[test]
fn a_key_may_be_a_pointer_or_several_fields() {
    let line = r#"{"a":{"b/c":[0,"x"]},"N":7,"p,q":"r/s","/":"t"}"#;
    let key = |flags: &str| read("-", flags, line).remove(0).map(|(key, _)| key).map_err(|(_, why)| why);
    for (flags, expected) in [
        ("--key /a/b~1c/1", "x"),
        ("--key n,/a/b~1c/1", "7/x"),
        ("--key p,q --key N --key-separator :", "r/s:7"),
        ("--key /", "t"),
    ] {
        assert_eq!(key(flags).as_deref(), Ok(expected));
    }
    for (flags, reason) in
        [("--key a", "pointer"), ("--key /a/z", "selects nothing"), ("--key p,q --key N", "--key-separator")]
    {
        assert!(key(flags).unwrap_err().contains(reason), "{flags}");
    }
    assert_eq!(read("-", "--key b,a", "a;b\n1;2\n"), [ok("2/1", r#"{"a":"1","b":"2"}"#)]);
}

#[test]
fn mongodb_annotations_become_plain_values() {
    let line = concat!(
        r#"{"_id":{"$oid":"65a"},"n":{"$numberLong":"9007199254740993"},"d":[{ "$numberDecimal": "1.10" }],"#,
        r#""t":{"$date":"2026-01-31T12:00:00.5Z"},"u":{"$date":{"$numberLong":"-1"}},"#,
        r#""x":{"$numberDouble":"NaN"},"s":"{\"$oid\":\"1\"}"}"#,
    );
    let plain = concat!(
        r#"{"_id":"65a","n":9007199254740993,"d":[1.10],"#,
        r#""t":"2026-01-31T12:00:00.500000Z","u":"1969-12-31T23:59:59.999000Z","#,
        r#""x":{"$numberDouble":"NaN"},"s":"{\"$oid\":\"1\"}"}"#,
    );
    assert_eq!(read("-", "--key _id", line), [ok("65a", plain)]);
    assert_eq!(read("-", "--key _id", format!("[{line}]")), [ok("65a", plain)]);
    assert_eq!(read("-", "--key /_id/$oid", line), [ok("65a", line)]);
}

#[test]
fn dynamodb_items_become_plain_objects() {
    let line = concat!(
        r#"{"Item":{"pk":{"S":"ann"},"sk":{"N":"12345678901234567890"},"m":{"M":{"l":{"L":[{"NULL":true},"#,
        r#"{"BOOL":false},{"L":[]},{"M":{}}]}}},"ns":{"NS":["1.5","2"]},"ss":{"SS":["a"]},"b":{"B":"aGk="}}}"#,
    );
    let plain = r#"{"pk":"ann","sk":12345678901234567890,"m":{"l":[null,false,[],{}]},"ns":[1.5,2],"ss":["a"],"b":"aGk="}"#;
    let rows = read("-", "--key pk,sk", format!("{line}\n{{\"Item\":{{\"pk\":{{\"N\":\"x\"}}}}}}"));
    assert_eq!(rows[0], ok("ann/12345678901234567890", plain));
    assert!(matches!(&rows[1], Err((2, why)) if why.contains("invalid number")), "{rows:?}");
    assert_eq!(read("-", "--key /Item/pk/S", line), [ok("ann", line)]);
}

#[test]
fn parquet_keeps_its_types_and_nesting() {
    let schema = "message rows {
        required int32 id;
        optional int64 price (DECIMAL(10, 3));
        optional int64 at (TIMESTAMP(NANOS, true));
        optional int96 spark;
        optional int32 day (DATE);
        optional group tags (LIST) { repeated group list { optional group element { repeated int32 n; } } }
        optional group names (MAP) { repeated group key_value { required int32 key; optional binary value (STRING); } }
        required double ratio;
    }";
    let mut bytes = Vec::new();
    let mut file =
        SerializedFileWriter::new(&mut bytes, Arc::new(parse_message_type(schema).unwrap()), Arc::default())
            .unwrap();
    let mut group = file.next_row_group().unwrap();
    macro_rules! column {
        ($type:ty, $values:expr, $definitions:expr, $repetitions:expr) => {
            let mut column = group.next_column().unwrap().unwrap();
            let levels: [&[i16]; 2] = [&$definitions, &$repetitions];
            let [definitions, repetitions] = levels.map(|it| Some(it).filter(|it| !it.is_empty()));
            column.typed::<$type>().write_batch(&$values, definitions, repetitions).unwrap();
            column.close().unwrap();
        };
    }
    let mut spark = Int96::new();
    spark.set_data(1000, 0, 2_440_589);
    column!(Int32Type, [1, 2, 3], [], []);
    column!(Int64Type, [-50], [1, 0, 0], []);
    column!(Int64Type, [1], [1, 0, 0], []);
    column!(Int96Type, [spark], [1, 0, 0], []);
    column!(Int32Type, [2_932_896], [1, 0, 0], []);
    column!(Int32Type, [4, 5], [4, 4, 2, 3, 1, 0], [0, 2, 1, 1, 0, 0]);
    column!(Int32Type, [7, 8], [2, 2, 0, 0], [0, 1, 0, 0]);
    column!(ByteArrayType, ["x".into()], [3, 2, 0, 0], [0, 1, 0, 0]);
    column!(DoubleType, [0.1, 2.0, f64::NAN], [], []);
    group.close().unwrap();
    file.close().unwrap();
    let first = concat!(
        r#"{"id":1,"price":-0.050,"at":"1970-01-01T00:00:00.000000001Z","spark":"1970-01-02T00:00:00.000001Z","#,
        r#""day":"9999-12-31","tags":[{"n":[4,5]},null,{"n":[]}],"names":{"7":"x","8":null},"ratio":0.1}"#,
    );
    let second =
        r#"{"id":2,"price":null,"at":null,"spark":null,"day":null,"tags":[],"names":null,"ratio":2.0}"#;
    let third = "column \"ratio\" has NaN or an infinity, which JSON cannot express";
    for name in ["rows.parquet", "-"] {
        assert_eq!(
            read(name, "--key id", &bytes),
            [ok("1", first), ok("2", second), Err((3, third.to_owned()))]
        );
    }
    assert!(import("-", "--key id", &bytes[..bytes.len() - 1]).is_err());
}

#[test]
fn a_tar_archive_is_rejected() {
    for magic in ["ustar\x0000", "ustar  \0"] {
        let tar = format!("{:\0<257}{magic:\0<255}n,id\n1,2\n", "a.csv");
        assert_stops("a.tar", "--key id", &tar, &["tar archive"]);
        assert_stops("-", "--key id", zstd::encode_all(tar.as_bytes(), 1).unwrap(), &["tar archive"]);
    }
    assert!(read("-", "--key id", format!("id,{:x<253}mustard\n1,2\n", ""))[0].is_ok());
}

#[test]
fn zstd_may_begin_with_a_skippable_frame() {
    let frame = zstd::encode_all(&b"id\n1\n"[..], 1).unwrap();
    let bytes = [&b"\x50\x2a\x4d\x18\x02\0\0\0ab"[..], &frame].concat();
    assert_eq!(read("a.csv.zst", "--key id --numbers", bytes), [ok("1", r#"{"id":1}"#)]);
}

#[test]
fn concatenated_json_files_may_each_have_a_byte_order_mark() {
    for text in ["{\"id\":1}\n\u{feff}\n\u{feff}{\"id\":2}\n", "[{\"id\":1}]\n\u{feff}[{\"id\":2}]"] {
        assert_eq!(read("-", "--key id", text), [ok("1", r#"{"id":1}"#), ok("2", r#"{"id":2}"#)]);
    }
}

#[test]
fn a_mongodb_date_may_be_the_last_day_of_9999() {
    assert_eq!(
        read("-", "--key _id", r#"{"_id":1,"t":{"$date":"9999-12-31T23:59:59.999Z"}}"#),
        [ok("1", r#"{"_id":1,"t":"9999-12-31T23:59:59.999000Z"}"#)]
    );
}

#[test]
fn dynamodb_is_recognised_by_an_invalid_first_item() {
    let text = "{\"Item\":{\"pk\":{\"N\":\"x\"}}}\n{\"Item\":{\"pk\":{\"N\":\"2\"}}}";
    let rows = read("-", "--key pk", text);
    assert!(matches!(&rows[0], Err((1, why)) if why.contains("invalid number")), "{rows:?}");
    assert_eq!(rows[1], ok("2", r#"{"pk":2}"#));
}

#[test]
fn rows_within_an_object_get_a_jq_filter() {
    for (text, filter) in [
        (r#"{"errors":[],"data":[{"id":1}]}"#, "jq -c '.data[]'"),
        (r#"{"Items":[{"id":{"S":"a"}}],"Count":1}"#, "jq -c '{Item: .Items[]}'"),
    ] {
        let rows = read("-", "--key id", text);
        assert!(matches!(&rows[..], [Err((1, why))] if why.ends_with(filter)), "{rows:?}");
    }
}

#[test]
fn a_parquet_map_with_a_repeated_key_is_rejected() {
    let schema = "message rows {
        required int32 id;
        required group m (MAP) { repeated group key_value { required int32 key; required int32 value; } }
    }";
    let schema = Arc::new(parse_message_type(schema).unwrap());
    let mut file = SerializedFileWriter::new(Vec::new(), schema, Arc::default()).unwrap();
    let mut group = file.next_row_group().unwrap();
    for (values, is_in_map) in [(&[1, 2][..], false), (&[7, 8, 7, 7], true), (&[1, 2, 3, 4], true)] {
        let [definitions, repetitions] = [&[1; 4], &[0, 1, 1, 0]].map(|it| is_in_map.then_some(&it[..]));
        let mut column = group.next_column().unwrap().unwrap();
        column.typed::<Int32Type>().write_batch(values, definitions, repetitions).unwrap();
        column.close().unwrap();
    }
    group.close().unwrap();
    assert_eq!(
        read("-", "--key id", file.into_inner().unwrap()),
        [
            Err((1, "column \"m\" has a map with a repeated key".to_owned())),
            ok("2", r#"{"id":2,"m":{"7":4}}"#)
        ]
    );
}
