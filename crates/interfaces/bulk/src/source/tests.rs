use super::*;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skein_model::TxClock;
use std::io::Cursor;

mod formats;
mod frames;
mod round_trips;
mod tables;

type Outcome = Result<(String, String), (u64, String)>;

/// Opens a file as `skein import FLAGS NAME` does. The name `-` stands for standard input.
fn open_with(
    name: &str,
    flags: &str,
    bytes: &[u8],
    observed: &Arc<Observations>,
) -> io::Result<Box<dyn Source>> {
    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        options: ReadOptions,
    }
    let command: Command =
        clap::Parser::try_parse_from(["import"].into_iter().chain(flags.split_whitespace())).unwrap();
    let stream = Cursor::new(bytes.to_vec());
    let input = match name {
        "-" => Input::Stream(Box::new(stream)),
        _ => Input::File(Peekable::new(stream).spool()?),
    };
    open(input, Path::new(name), &command.options, observed)
}

/// The rows and bad lines of a file, and the notices, or the error that stops the import.
fn import(name: &str, flags: &str, bytes: impl AsRef<[u8]>) -> Result<(Vec<Outcome>, String), String> {
    let observed = Arc::default();
    let mut source = open_with(name, flags, bytes.as_ref(), &observed).map_err(|error| error.to_string())?;
    let mut all = Vec::new();
    while let Some(next) = source.next().map_err(|error| error.to_string())? {
        all.push(match next {
            Ok(Row { key, value, .. }) => {
                assert_eq!(value.content_type, ContentType::Json);
                Ok((String::from_utf8(key.into()).unwrap(), String::from_utf8(value.bytes.into()).unwrap()))
            }
            Err(bad) => Err((bad.line, bad.reason)),
        });
    }
    Ok((all, observed.take_notices().join("\n")))
}

fn read(name: &str, flags: &str, bytes: impl AsRef<[u8]>) -> Vec<Outcome> {
    import(name, flags, bytes).unwrap().0
}

#[track_caller]
fn assert_stops(name: &str, flags: &str, bytes: impl AsRef<[u8]>, parts: &[&str]) {
    let error = import(name, flags, bytes).unwrap_err();
    assert!(parts.iter().all(|part| error.contains(part)), "{error}");
}

fn lines(text: &str) -> Vec<Outcome> {
    read("-", "--key id --format jsonl", text)
}

fn exported_row(line: u64, json: String) -> Result<Row, String> {
    let bytes = Bytes::from(json);
    exported::row(line, &bytes, str::from_utf8(&bytes).unwrap())
}

fn ok(key: &str, value: &str) -> Outcome {
    Ok((key.to_owned(), value.to_owned()))
}

#[test]
fn a_line_is_the_value_byte_for_byte() {
    let text = "{ \"id\" : \"a\\u00e9\",  \"n\": 1.50}\r\n\n{\"n\":{\"id\":1},\"id\":-7}";
    assert_eq!(
        lines(text),
        [ok("aé", "{ \"id\" : \"a\\u00e9\",  \"n\": 1.50}"), ok("-7", "{\"n\":{\"id\":1},\"id\":-7}"),]
    );
}

#[test]
fn bad_lines_are_numbered_and_say_why_and_the_others_go_on() {
    let text = "{\"id\":1}\nnope\n{\"x\":1}\n{\"id\":null}\n[1]\n{\"id\":1,\"id\":2}\n{\"id\":1} {}\n3\n{\"id\":2}\n";
    let all = lines(text);
    let bad: Vec<(u64, &str)> =
        all.iter().filter_map(|r| r.as_ref().err()).map(|(n, why)| (*n, why.as_str())).collect();
    assert_eq!(
        bad,
        [
            (2, "expected ident at column 2"),
            (3, "missing field \"id\"; the object has x"),
            (4, "\"id\" is neither a string nor a number"),
            (5, "the line is not a JSON object"),
            (6, "duplicate field \"id\""),
            (7, "trailing characters at column 10"),
            (8, "the line is not a JSON object"),
        ]
    );
    assert_eq!(all.iter().filter(|r| r.is_ok()).count(), 2);
}

#[test]
fn invalid_utf8_and_a_value_cut_short_are_bad_lines() {
    let mut text = b"{\"id\":\"\xff\"}\n{\"id\":1,\"x\":".to_vec();
    text.extend(std::iter::repeat_n(b'[', 100_000));
    text.push(b'\n');
    let all = read("-", "--key id", &text);
    assert_eq!(all[0], Err((1, format!("the line is not valid UTF-8; {NAME_ENCODING}"))));
    assert!(matches!(&all[1], Err((2, why)) if why.starts_with("EOF")), "{:?}", all[1]);
}

#[test]
fn keys_past_the_limit_are_bad_lines() {
    let fits = format!("{{\"id\":\"{}\"}}", "k".repeat(KEY_BYTES_MAX));
    let long = format!("{{\"id\":\"{}\"}}", "k".repeat(KEY_BYTES_MAX + 1));
    let all = lines(&format!("{fits}\n{long}\n"));
    assert!(all[0].is_ok());
    assert!(matches!(&all[1], Err((2, why)) if why.contains("16384")), "{:?}", all[1]);
}

#[test]
fn a_csv_row_becomes_an_object_of_strings() {
    let text = "\u{feff}id,name\n1,\"a, \"\"b\"\"\"\n2,x,y\n3,\"two\nlines\"\n4,z\n";
    assert_eq!(
        read("a.csv", "--key id", text),
        [
            ok("1", r#"{"id":"1","name":"a, \"b\""}"#),
            Err((3, "the line has 3 columns, but the header has 2".into())),
            ok("3", r#"{"id":"3","name":"two\nlines"}"#),
            ok("4", r#"{"id":"4","name":"z"}"#),
        ]
    );
}

#[test]
fn a_csv_without_the_key_column_is_refused_with_the_columns_it_has() {
    assert_stops("a.csv", "--key id", "a;b\n1;2\n", &["no column \"id\"; its columns are a, b"]);
    assert_stops("a.csv", "--key a,c", "a;b\n1;2\n", &["no column \"c\";"]);
}

#[test]
fn exported_lines_come_back_as_the_rows_they_were() {
    let text = concat!(
        r#"{"key":"a","time":5,"value":{"x": 1}}"#,
        "\n",
        r#"{"keyBase64":"/w==","time":5,"value":{"contentType":"text/plain","base64":"aGk="},"encoded":true}"#,
        "\n",
        r#"{"key":"b","time":5,"value":null}"#,
        "\n",
        r#"{"key":"c","time":5,"value":{"contentType":"text/plain","base64":"aGk="}}"#,
        "\n",
        r#"{"time":5,"value":1}"#,
        "\n",
        r#"{"keyBase64":"/w=","time":5,"value":1}"#,
    );
    let mut source = open_with("-", "--format rows", text.as_bytes(), &Arc::default()).unwrap();
    let mut next = || source.next().unwrap().unwrap();
    let json = Value { content_type: ContentType::Json, bytes: Bytes::from_static(b"{\"x\": 1}") };
    assert_eq!(
        next(),
        Ok(Row { line: 1, key: Bytes::from_static(b"a"), value: json, ttl: Some(None), part: None })
    );
    let plain =
        Value { content_type: ContentType::Other("text/plain".into()), bytes: Bytes::from_static(b"hi") };
    assert_eq!(
        next(),
        Ok(Row { line: 2, key: Bytes::from_static(b"\xff"), value: plain, ttl: Some(None), part: None })
    );
    let json = |text: &'static str| Value { content_type: ContentType::Json, bytes: text.into() };
    assert_eq!(
        next(),
        Ok(Row { line: 3, key: Bytes::from_static(b"b"), value: json("null"), ttl: Some(None), part: None })
    );
    let alike = json(r#"{"contentType":"text/plain","base64":"aGk="}"#);
    assert_eq!(
        next(),
        Ok(Row { line: 4, key: Bytes::from_static(b"c"), value: alike, ttl: Some(None), part: None })
    );
    assert!(matches!(next(), Err(BadLine { line: 5, reason }) if reason.contains("keyBase64")));
    assert!(matches!(next(), Err(BadLine { line: 6, reason }) if reason.contains("is not valid base64")));
}

#[test]
fn generated_rows_are_rejected_with_a_fitting_reason() {
    assert_eq!(
        read("-", "--format rows", b"{\"key\":7,\"value\":1}\n{\"key\":\"a\",\"value\":[\"\xff\"]}"),
        [Err((1, "\"key\" must be a string".to_owned())), Err((2, "the line is not valid UTF-8".to_owned()))]
    );
}

#[test]
fn empty_keys_are_bad_lines() {
    assert_eq!(lines("{\"id\":\"\"}"), [Err((1, "\"id\" is empty".to_owned()))]);
    let csv = read("a.csv", "--key id", b"id,n\n,1\na,2\n");
    assert_eq!(csv, [Err((2, "column \"id\" is empty".to_owned())), ok("a", r#"{"id":"a","n":"2"}"#)]);
}

fn opened(text: &str, key: Option<&str>) -> io::Result<Result<Ahead, Complaints>> {
    let flags = key.map(|key| format!("--key {key}")).unwrap_or_default();
    look_ahead(open_with("-", &flags, text.as_bytes(), &Arc::default())?, true)
}

#[test]
fn lines_of_an_export_are_known_by_their_form() {
    let form_of = |text: &str| opened(text, Some("key")).unwrap().ok().unwrap().format();
    let row = r#"{"key":"a","time":1403130358674001,"value":{"key":7}}"#;
    assert_eq!(form_of(row), Format::Rows);
    assert_eq!(form_of(&format!("\u{feff}\n{row}")), Format::Rows);
    assert_eq!(
        form_of(
            r#"{"keyBase64":"/w==","time":1403130358674001,"value":{"contentType":"a/b","base64":""},"encoded":true}"#
        ),
        Format::Rows
    );
    for other in [
        r#"{"key":"cpu","time":1403130358,"value":0.3}"#,
        r#"{"key":"cpu","time":1403130358674,"value":0.3}"#,
        r#"{"key":"cpu","time":1403130358674001,"value":0.3,"host":"a"}"#,
        r#"{"key":"cpu","value":0.3}"#,
    ] {
        assert_eq!(form_of(other), Format::Jsonl, "{other}");
    }
}

#[test]
fn an_exported_value_comes_back_with_its_white_space() {
    let text = r#"{"key":"a","time":1403130358674001,"value":{ },"valueBase64":"ewp9Cg=="}"#;
    let row = opened(text, None).unwrap().ok().unwrap().next().unwrap().unwrap().unwrap();
    assert_eq!(row.value, Value { content_type: ContentType::Json, bytes: Bytes::from_static(b"{\n}\n") });
}

#[test]
fn without_a_key_the_message_names_what_could_be_one() {
    for text in ["{\"iata\":1,\"name\":2}", "iata,name\n1,2\n"] {
        assert_stops("-", "", text, &["--key", "iata, name"]);
    }
    assert!(opened("", None).unwrap().is_ok(), "an empty table was exported");
}

#[test]
fn a_file_begins_with_a_row_or_is_none() {
    let bad = opened(&"{\"x\":1}\n".repeat(7000), Some("id")).unwrap().err().unwrap();
    assert_eq!(bad.total, 100);
    let mut good = opened("nope\n{\"id\":1}\n{\"id\":2}\n", Some("id")).unwrap().ok().unwrap();
    let mut read = Vec::new();
    while let Some(next) = good.next().unwrap() {
        read.push(next.is_ok());
    }
    assert_eq!(read, [false, true, true]);
}

#[test]
fn a_ttl_that_was_set_in_the_future_starts_again() {
    let ttl =
        |fields: &str| exported_row(1, format!(r#"{{"key":"k","value":1,{fields}}}"#)).map(|row| row.ttl);
    let (past, future) = (1_700_000_000_000_000u64, 9_000_000_000_000_000u64);
    for (fields, expected) in [
        (format!(r#""time":{past},"expires":{future}"#), Ttl::until(TxClock(future))),
        (format!(r#""time":{future},"expires":{}"#, future + 900_000_000), Ttl::fixed(900)),
        (format!(r#""time":{past},"expires":{future},"idle":60"#), Ttl::sliding(60)),
    ] {
        assert_eq!(ttl(&fields), Ok(Some(Some(expected))), "{fields}");
    }
    assert!(ttl(r#""expiresIn":"5""#).unwrap_err().contains("expiresIn"));
}

#[test]
fn an_edited_value_is_not_overridden_by_its_exact_bytes() {
    let exact = STANDARD.encode("[\n\"\\\" b\"]");
    let parse = |value| exported_row(1, format!(r#"{{"key":"a","value":{value},"valueBase64":"{exact}"}}"#));
    assert!(parse(r#"["\" b"]"#).is_ok());
    assert!(parse(r#"[ "\"b"]"#).unwrap_err().contains("differs"));
}
