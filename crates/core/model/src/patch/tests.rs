use super::*;
use proptest::prelude::*;

fn json(text: &str) -> Value {
    Value { content_type: ContentType::Json, bytes: Bytes::copy_from_slice(text.as_bytes()) }
}

fn raw(text: &str) -> Value {
    Value { content_type: ContentType::Other("text/plain".into()), ..json(text) }
}

fn applied(patch: &Patch, old: Option<&Value>) -> Result<Value, PatchFault> {
    patch.apply(old, &mut Budget::new(Cost::TRANSACTION))?
}

fn same(a: &str, b: &str) -> bool {
    is_same(a, b, &mut Budget::new(Cost::TRANSACTION)).unwrap()
}

fn after(patch: &Patch, old: Option<&str>) -> Result<String, PatchFault> {
    let new = applied(patch, old.map(json).as_ref())?;
    Ok(String::from_utf8(new.bytes.to_vec()).unwrap())
}

fn merged(old: &str, patch: &str) -> String {
    after(&Patch::Merge(json(patch).bytes), Some(old)).unwrap()
}

fn patched(old: &str, patch: &str) -> Result<String, PatchFault> {
    check_json_patch(patch).unwrap();
    after(&Patch::Json(json(patch).bytes), Some(old))
}

fn add(by: i64, at: &str) -> Patch {
    Patch::Add { by, min: Some(0), max: Some(100), at: at.to_owned(), create: true }
}

#[test]
fn the_cases_of_rfc_7396_come_out_right() {
    for (old, patch, new) in [
        (r#"{"a":"b"}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#),
        (r#"{"a":"b"}"#, r#"{"b":"c"}"#, r#"{"a":"b","b":"c"}"#),
        (r#"{"a":"b"}"#, r#"{"a":null}"#, "{}"),
        (r#"{"a":"b","b":"c"}"#, r#"{"a":null}"#, r#"{"b":"c"}"#),
        (r#"{"a":["b"]}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#),
        (r#"{"a":"c"}"#, r#"{"a":["b"]}"#, r#"{"a":["b"]}"#),
        (r#"{"a":{"b":"c"}}"#, r#"{"a":{"b":"d","c":null}}"#, r#"{"a":{"b":"d"}}"#),
        (r#"{"a":[{"b":"c"}]}"#, r#"{"a":[1]}"#, r#"{"a":[1]}"#),
        (r#"["a","b"]"#, r#"["c","d"]"#, r#"["c","d"]"#),
        (r#"{"a":"b"}"#, r#"["c"]"#, r#"["c"]"#),
        (r#"{"a":"foo"}"#, "null", "null"),
        (r#"{"a":"foo"}"#, r#""bar""#, r#""bar""#),
        (r#"{"e":null}"#, r#"{"a":1}"#, r#"{"e":null,"a":1}"#),
        ("[1,2]", r#"{"a":"b","c":null}"#, r#"{"a":"b"}"#),
        ("{}", r#"{"a":{"bb":{"ccc":null}}}"#, r#"{"a":{"bb":{}}}"#),
    ] {
        assert_eq!(merged(old, patch), new, "{old} {patch}");
    }
    assert_eq!(after(&Patch::MergeOrCreate(json(r#"{"a":1,"b":null}"#).bytes), None).unwrap(), r#"{"a":1}"#);
}

#[test]
fn the_cases_of_rfc_6902_come_out_right() {
    for (old, patch, new) in [
        (r#"{"foo":"bar"}"#, r#"[{"op":"add","path":"/baz","value":"qux"}]"#, r#"{"foo":"bar","baz":"qux"}"#),
        (
            r#"{"foo":["bar","baz"]}"#,
            r#"[{"op":"add","path":"/foo/1","value":"qux"}]"#,
            r#"{"foo":["bar","qux","baz"]}"#,
        ),
        (r#"{"baz":"qux","foo":"bar"}"#, r#"[{"op":"remove","path":"/baz"}]"#, r#"{"foo":"bar"}"#),
        (r#"{"foo":["a","b","c"]}"#, r#"[{"op":"remove","path":"/foo/1"}]"#, r#"{"foo":["a","c"]}"#),
        (
            r#"{"baz":"qux","foo":"bar"}"#,
            r#"[{"op":"replace","path":"/baz","value":"boo"}]"#,
            r#"{"baz":"boo","foo":"bar"}"#,
        ),
        (
            r#"{"foo":{"bar":"baz","waldo":"fred"},"qux":{"corge":"grault"}}"#,
            r#"[{"op":"move","from":"/foo/waldo","path":"/qux/thud"}]"#,
            r#"{"foo":{"bar":"baz"},"qux":{"corge":"grault","thud":"fred"}}"#,
        ),
        (
            r#"{"foo":["all","grass","cows","eat"]}"#,
            r#"[{"op":"move","from":"/foo/1","path":"/foo/3"}]"#,
            r#"{"foo":["all","cows","eat","grass"]}"#,
        ),
        (
            r#"{"a":[1,{"b":2.50}]}"#,
            r#"[{"op":"test","path":"/a/1","value":{ "b": 2.5 }},{"op":"copy","from":"/a/1/b","path":"/c"}]"#,
            r#"{"a":[1,{"b":2.50}],"c":2.50}"#,
        ),
        (
            r#"{"foo":["bar"]}"#,
            r#"[{"op":"add","path":"/foo/-","value":["abc"]}]"#,
            r#"{"foo":["bar",["abc"]]}"#,
        ),
        (
            r#"{"/":9,"~1":10}"#,
            r#"[{"op":"test","path":"/~01","value":10},{"op":"replace","path":"/~1","value":null}]"#,
            r#"{"/":null,"~1":10}"#,
        ),
        (r#"{"a":1}"#, r#"[{"op":"replace","path":"","value":[2]}]"#, "[2]"),
    ] {
        assert_eq!(patched(old, patch).as_deref(), Ok(new), "{old} {patch}");
    }
    for (old, patch, fault) in [
        (r#"{"foo":"bar"}"#, r#"[{"op":"add","path":"/baz/bat","value":"qux"}]"#, PatchFault::NoMember),
        (r#"{"foo":[1]}"#, r#"[{"op":"add","path":"/foo/2","value":1}]"#, PatchFault::NoMember),
        (r#"{"foo":[1]}"#, r#"[{"op":"remove","path":"/foo/01"}]"#, PatchFault::NoMember),
        (r#"{"foo":[1]}"#, r#"[{"op":"replace","path":"/bar","value":1}]"#, PatchFault::NoMember),
        (r#"{"baz":"qux"}"#, r#"[{"op":"test","path":"/baz","value":"bar"}]"#, PatchFault::TestFailed),
        (r#"{"a":"10"}"#, r#"[{"op":"test","path":"/a","value":10}]"#, PatchFault::TestFailed),
        // These integers must compare as unequal, although they round to the same `f64`.
        (
            r#"{"a":9007199254740993}"#,
            r#"[{"op":"test","path":"/a","value":9007199254740992}]"#,
            PatchFault::TestFailed,
        ),
    ] {
        assert_eq!(patched(old, patch), Err(fault), "{old} {patch}");
    }
}

#[test]
fn what_a_change_does_not_name_keeps_its_bytes() {
    let old = r#"{"id": 1234567890123456789012, "x": { "y" : [1.50, "é" ] } , "n":1}"#;
    let new = old.replace(r#""n":1"#, r#""n":2"#);
    assert_eq!(merged(old, r#"{"n":2}"#), new);
    assert_eq!(after(&add(1, "/n"), Some(old)).unwrap(), new);
    assert_eq!(patched(old, r#"[{"op":"replace","path":"/n","value":2}]"#).unwrap(), new);
}

#[test]
fn names_white_space_and_repeated_fields_survive_every_kind_of_patch() {
    let old = " {\n \"a\\ud83d\" : 1 ,\n \"a\\ud83e\":2, \"\\u00e9\": [ 1 , 2 ], \"r\":1,\"r\":2\n}\n";
    let added = old.replace("2\n}", "2,\"n\":1\n}");
    assert_eq!(merged(old, "{ \"n\" : 1 }"), added);
    assert_eq!(after(&add(1, "/n"), Some(old)).unwrap(), added);
    assert_eq!(patched(old, r#"[{"op":"add","path":"/n","value":1}]"#).unwrap(), added);
    assert_eq!(patched(old, r#"[{"op":"test","path":"/é/1","value":2}]"#).unwrap(), old);
    assert_eq!(patched(old, r#"[{"op":"remove","path":"/é/0"}]"#).unwrap(), old.replace("[ 1 ,", "["));
    assert_eq!(patched(old, r#"[{"op":"add","path":"/é/0","value":0}]"#).unwrap(), old.replace("[", "[0,"));
    assert_eq!(merged(old, r#"{"a\ud83e":null}"#), old.replace(" ,\n \"a\\ud83e\":2", ""));
    assert_eq!(merged("{}", r#"{"\ud83d":1, ",:":2}"#), r#"{"\ud83d":1,",:":2}"#);
}

#[test]
fn a_test_and_an_index_agree_on_which_scalars_are_equal() {
    let classes = [
        &["0", "-0", "0.0", "-0e7"][..],
        &["100", "1e2", "1.00E+2", "1000e-1"],
        &["1.000000000000000001"],
        &["1.000000000000000002"],
        &["1e400", "10e399"],
        &["2e400"],
        &["1e-400"],
        &[r#""\ud83d""#, r#""\uD83D""#],
        &[r#""\ud83e""#],
        &[r#""100""#],
        &["true"],
    ];
    let all = || classes.iter().enumerate().flat_map(|(class, all)| all.iter().map(move |it| (class, it)));
    for ((class_a, a), (class_b, b)) in all().flat_map(|a| all().map(move |b| (a, b))) {
        assert_eq!(same(a, b), class_a == class_b, "{a} {b}");
        assert_eq!(crate::index::IndexKey::of(a) == crate::index::IndexKey::of(b), class_a == class_b);
    }
}

#[test]
fn a_counter_stays_within_its_bounds() {
    assert_eq!(after(&add(3, ""), None).as_deref(), Ok("3"));
    assert_eq!(after(&add(-3, ""), Some(" 4 ")).as_deref(), Ok("1"));
    assert_eq!(after(&add(5, "/left"), None).as_deref(), Ok(r#"{"left":5}"#));
    assert_eq!(after(&add(5, "/a/0"), Some(r#"{"a":[1,2]}"#)).as_deref(), Ok(r#"{"a":[6,2]}"#));
    for (change, old, fault) in [
        (add(-5, ""), "4", PatchFault::OutOfBounds),
        (add(97, ""), "4", PatchFault::OutOfBounds),
        (add(1, ""), "9223372036854775807", PatchFault::OutOfBounds),
        (add(1, ""), "1.5", PatchFault::NotANumber),
        (add(1, ""), r#""1""#, PatchFault::NotANumber),
        (add(1, "/a/b"), "{}", PatchFault::NoMember),
        (add(1, "/a"), "7", PatchFault::NoMember),
    ] {
        assert_eq!(after(&change, Some(old)), Err(fault), "{change:?} {old}");
    }
    assert_eq!(applied(&add(1, ""), Some(&raw("1"))), Err(PatchFault::NotJson));
}

#[test]
fn bytes_are_appended_to_what_is_not_json() {
    let append = Patch::Append(raw("b\n"));
    assert_eq!(applied(&append, None), Ok(raw("b\n")));
    assert_eq!(applied(&append, Some(&raw("a\n"))), Ok(raw("a\nb\n")));
    assert_eq!(applied(&append, Some(&json("1"))), Err(PatchFault::IsJson));
}

#[test]
fn a_result_that_no_value_may_be_is_refused() {
    let doubled = r#"{"op":"copy","from":"","path":"/a"}"#;
    let steps = format!("[{}]", vec![doubled; 200].join(","));
    assert_eq!(patched("{}", &steps), Err(PatchFault::TooLarge));
    let long = format!(r#"{{"x":"{}"}}"#, "x".repeat(VALUE_BYTES_MAX / 2));
    assert_eq!(patched(&long, &format!("[{doubled}]")), Err(PatchFault::TooLarge));
}

#[test]
fn a_malformed_patch_is_refused_with_its_place() {
    for (patch, place) in [
        ("{}", "array"),
        (r#"[{"op":"remove","path":"/a"},{"op":"add","path":"/a"}]"#, "operation 2"),
        (r#"[{"op":"remove","path":"a"}]"#, "JSON Pointer"),
        (r#"[{"op":"delete","path":"/a"}]"#, "must be add"),
        (r#"[{"op":"move","path":"/a"}]"#, "from"),
        ("[7]", "object"),
        (r#"[{"op":"move","from":"/0","path":"/0/child"}]"#, "own children"),
        (r#"[{"op":"move","from":"","path":"/a"}]"#, "own children"),
        (r#"[{"op":"add","path":"/a","value":1,"op":"remove"}]"#, "repeats"),
    ] {
        let told = check_json_patch(patch).unwrap_err();
        assert!(told.contains(place), "{patch}: {told}");
    }
}

#[test]
fn a_fault_survives_its_code_and_keeps_its_number() {
    for fault in PatchFault::all(u32::MAX) {
        assert_eq!(PatchFault::of_code(fault.code()), Some(fault));
    }
    assert_eq!(PatchFault::Duplicate { index: 2 }.code(), 0x209);
    assert_eq!([12, 0x100, 1 << 40 | 9].map(PatchFault::of_code), [None; 3]);
}

fn any_json() -> impl Strategy<Value = serde_json::Value> {
    let leaf = prop_oneof![
        Just(serde_json::Value::Null),
        any::<bool>().prop_map(Into::into),
        any::<i64>().prop_map(Into::into),
        "[a-c\"é]{0,3}".prop_map(Into::into),
    ];
    leaf.prop_recursive(4, 24, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Into::into),
            prop::collection::btree_map("[a-c]{1,2}", inner, 0..4)
                .prop_map(|members| serde_json::Value::Object(members.into_iter().collect())),
        ]
    })
}

/// A reference implementation of RFC 7396 that operates on parsed values.
fn naive(target: &mut serde_json::Value, patch: &serde_json::Value) {
    let Some(patch) = patch.as_object() else { return *target = patch.clone() };
    if !target.is_object() {
        *target = serde_json::json!({});
    }
    let members = target.as_object_mut().unwrap();
    for (name, change) in patch {
        match change.is_null() {
            true => _ = members.remove(name),
            false => naive(members.entry(name.clone()).or_insert(serde_json::Value::Null), change),
        }
    }
}

proptest! {
    #[test]
    fn a_merge_is_that_of_parsed_values(old in any_json(), patch in any_json()) {
        let mut expected = old.clone();
        naive(&mut expected, &patch);
        let new: serde_json::Value = serde_json::from_str(&merged(&format!("{old:#}"), &format!("{patch:#}"))).unwrap();
        prop_assert_eq!(new, expected);
    }

    #[test]
    fn values_are_the_same_as_themselves_and_as_no_others(a in any_json(), b in any_json()) {
        prop_assert!(same(&a.to_string(), &serde_json::to_string_pretty(&a).unwrap()));
        prop_assert_eq!(same(&a.to_string(), &b.to_string()), a == b);
    }

    #[test]
    fn any_text_is_a_patch_or_refused(patch in "[\\[\\]{}\",:a-c/0-2 ]{0,40}", old in any_json()) {
        if check_json_patch(&patch).is_ok() {
            let _ = after(&Patch::Json(json(&patch).bytes), Some(&old.to_string()));
        }
    }
}

#[test]
fn a_removed_member_does_not_come_back_if_it_was_there_twice() {
    assert_eq!(merged("{\"a\":1,\"a\":2,\"b\":3}", "{\"a\":null}"), "{\"b\":3}");
    assert_eq!(merged("{\"a\":1,\"a\":2}", "{\"a\":3}"), "{\"a\":1,\"a\":3}");
}

#[test]
fn a_patch_takes_time_in_proportion_to_what_it_touches_or_is_refused() {
    let array = format!("[{}]", ["1"; 200_000].join(","));
    let steps = |step: &str, times| format!("[{}]", vec![step; times].join(","));
    let began = std::time::Instant::now();
    let first = steps(r#"{"op":"replace","path":"/0","value":2}"#, 10_000);
    assert!(patched(&array, &first).unwrap().starts_with("[2,1,"));
    let shift = steps(r#"{"op":"add","path":"/0","value":2}"#, 10_000);
    assert_eq!(patched(&array, &shift), Err(PatchFault::TooMuchWork));
    let (one, other): (Vec<_>, Vec<_>) =
        (0..20_000).map(|n| (format!("\"{n}\":{n}"), format!("\"{0}\":{0}", 19_999 - n))).unzip();
    let (one, other) = (format!("{{{}}}", one.join(",")), format!("{{{}}}", other.join(",")));
    assert!(same(&one, &other));
    assert!(began.elapsed().as_secs() < 20, "{:?}", began.elapsed());
    let deep = format!("[{{\"op\":\"test\",\"path\":\"{}\",\"value\":1}}]", "/a".repeat(1000));
    assert_eq!(patched("{}", &deep), Err(PatchFault::TooLarge));
    assert!(is_pointer("/a~0~1") && !is_pointer("/~2") && !is_pointer("/a~"));
}

#[test]
fn half_a_surrogate_pair_in_a_name_does_not_hide_the_other_members() {
    assert!(merged(r#"{"\ud800":1,"kept":2}"#, r#"{"new":3}"#).ends_with(r#":1,"kept":2,"new":3}"#));
}

#[test]
fn a_merge_patch_applies_only_the_last_of_repeated_names() {
    assert_eq!(merged("{}", r#"{"a":{"b":1},"a":{"c":2}}"#), r#"{"a":{"c":2}}"#);
    let old = json(&format!(r#"{{"a":{{"b":[{}]}}}}"#, ["0"; 20_000].join(",")));
    let patch = Patch::Merge(format!("{{{}}}", [r#""a":{}"#; 1500].join(",")).into());
    assert_eq!(patch.apply(Some(&old), &mut Budget::new(Cost::INLINE)), Ok(Ok(old)));
}

#[test]
fn every_kind_of_amplification_exhausts_the_budget() {
    let zeros = format!("[{}]", ["0"; 10_000].join(","));
    let nested = |inner: &str| format!("{}{inner}{}", r#"{"a":"#.repeat(100), "}".repeat(100));
    let steps = |steps: Vec<String>| Patch::Json(format!("[{}]", steps.join(",")).into());
    let doubling = (0..30).map(|n| format!(r#"{{"op":"copy","from":"","path":"/{n}"}}"#)).collect();
    let test = format!(r#"{{"op":"test","path":"","value":{}}}"#, nested(&zeros));
    for (name, old, patch) in [
        ("output", "{}".to_owned(), steps(doubling)),
        ("nodes", zeros.clone(), steps(vec![r#"{"op":"remove","path":"/0"}"#.to_owned()])),
        ("nested merge", nested(&zeros), Patch::Merge(nested("1").into())),
        ("nested patch", "{}".to_owned(), Patch::Merge(nested(&zeros).into())),
        ("nested add", nested(&zeros), add(1, &"/a".repeat(100))),
        ("nested test", nested(&zeros), steps(vec![test])),
    ] {
        assert_eq!(patch.apply(Some(&json(&old)), &mut Budget::new(Cost::INLINE)), Err(OverBudget), "{name}");
    }
}

#[test]
fn the_results_of_several_patches_share_one_budget() {
    let (old, mut budget) = (raw(&"x".repeat(Cost::INLINE.bytes / 4)), Budget::new(Cost::INLINE));
    let fits = [(); 3].map(|()| Patch::Append(raw("y")).apply(Some(&old), &mut budget).is_ok());
    assert_eq!(fits, [true, true, false]);
}
