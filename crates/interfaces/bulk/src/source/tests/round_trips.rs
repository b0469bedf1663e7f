//! An export to CSV or Parquet, followed by an import.

use super::*;
use crate::export::{ExportFormat, write_table};
use crate::json_text::for_each_member;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

pub fn convert(lines: &str, format: ExportFormat) -> Vec<u8> {
    let mut table = Vec::new();
    write_table(&Peekable::new(Cursor::new(lines.to_owned())).spool().unwrap(), format, &mut table).unwrap();
    table
}

/// The rows of an export, without line numbers, and with the fields of each value sorted.
fn rows(bytes: &[u8]) -> Vec<Row> {
    let mut source = open_with("-", "", bytes, &Arc::default()).unwrap();
    let normalise = |mut row: Row| {
        let (text, mut fields) = (String::from_utf8_lossy(&row.value.bytes).into_owned(), Vec::new());
        if for_each_member(&text, |name, json| fields.push((name, json))).is_ok() {
            fields.sort();
            row.value.bytes = format!("{fields:?}").into();
        }
        Row { line: 0, ..row }
    };
    std::iter::from_fn(|| source.next().unwrap()).map(|row| normalise(row.unwrap())).collect()
}

pub fn assert_survives(lines: &str) {
    for format in [ExportFormat::Csv, ExportFormat::Parquet] {
        assert_eq!(rows(&convert(lines, format)), rows(lines.as_bytes()), "{format:?}: {lines}");
    }
}

pub fn line(key: &str, value: &str) -> String {
    format!("{{\"key\":{},\"time\":1700000000000000,\"value\":{value}}}\n", serde_json::json!(key))
}

#[test]
fn any_values_survive() {
    let text =
        prop_oneof!["[a-b'=\",;\t\r\n \\\\1é]{0,4}", "true|NULL|007|1e3|May 5|skein:key|\\[1\\]|\\\\N"]
            .boxed();
    let scalar = prop_oneof![
        text.clone().prop_map(|text| serde_json::json!(text).to_string()),
        r#"null|true|-0|20|20\.0|1\.50|9007199254740993|1e400|0\.12345678901234567890123|"\\ud800"|\[ 1\]|\{"a":null\}"#,
    ]
    .boxed();
    let field = (prop_oneof![3 => "[a-c]", 1 => text.clone()], scalar.clone())
        .prop_map(|(name, json)| format!("{}:{json}", serde_json::json!(name)));
    let object = prop::collection::vec(field, 0..3).prop_map(|fields| format!("{{{}}}", fields.join(",")));
    let table = prop::collection::vec((text, prop_oneof![4 => object, 1 => scalar]), 0..4);
    let config = Config { cases: 150, failure_persistence: None, ..Config::default() };
    let outcome = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::default())).run(
        &table,
        |table| {
            assert_survives(&String::from_iter(table.iter().map(|(key, value)| line(key, value))));
            Ok(())
        },
    );
    outcome.unwrap();
}

#[test]
fn concatenated_exports_keep_their_own_columns() {
    let values = [r#"{"a":1,"=b":"x"}"#, r#"{"=b":"y","a":2}"#, r#"{"c":"skein:key"}"#, "7", "8"];
    let files = values.map(|value| line("skein:key", value));
    let table = files.iter().flat_map(|lines| convert(lines, ExportFormat::Csv));
    assert_eq!(rows(&Vec::from_iter(table)), rows(files.concat().as_bytes()));
}

#[test]
fn binary_keys_ttls_media_types_and_parts_survive() {
    assert_survives(concat!(
        r#"{"keyBase64":"/w==","time":1700000000000000,"expires":9000000000000001,"idle":60,"value":{"a":1}}"#,
        "\n",
        r#"{"key":"b","time":1700000000000000,"value":{"contentType":"text/plain","base64":"aGk="},"encoded":true}"#,
        "\n",
        r#"{"key":"c","time":1700000000000000,"clipped":9,"offset":2,"encoded":true,"value":{"contentType":"a/b","base64":"aGk="}}"#,
        "\n",
    ));
}

#[test]
fn values_with_too_many_field_names_survive() {
    let wide = |from: usize, to: usize, json: &str| {
        format!("{{{}}}", Vec::from_iter((from..to).map(|n| format!("\"f{n}\":{json}"))).join(","))
    };
    let values = [wide(0, 998, "1"), wide(997, 1001, "\"x\""), wide(998, 999, "2"), wide(0, 1200, "3")];
    assert_survives(&String::from_iter(values.iter().map(|value| line("k", value))));
}

#[test]
fn text_stays_text_in_a_spreadsheet() {
    let value = r#"{"=a":"=1+1","b":"01234","c":"SEPT2","d":"TRUE","e":"Ann \"A\"","f":-5,"g":"","h":null,"i":" @x"}"#;
    assert_eq!(
        String::from_utf8(convert(&line("-1", value), ExportFormat::Csv)).unwrap(),
        concat!(
            "\u{feff}",
            r#""skein:key","'=a","b","c","d","e","f","g","h","i""#,
            "\r\n",
            r#""'-1","'=1+1","'01234","'SEPT2","'TRUE","Ann ""A""",-5,"'",null,"' @x""#,
            "\r\n",
        )
    );
    let saved = "skein:key;a;b;c;d\r\n17;9,5;TRUE;'007;\r\n";
    assert_eq!(read("a.csv", "", saved), [ok("17", r#"{"a":9.5,"b":true,"c":"007"}"#)]);
}
