//! Tests of decoding, masking, diffing and escaping values.

use mainstay_types::SplitMix64;
use serde_json::json;

use super::*;

fn encode_field(number: u32, value: impl AsRef<[u8]>) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::bytes::encode(number, &value.as_ref().to_vec(), &mut bytes);
    bytes
}

fn encode_object(version: &str, kind: &str, fields: &[Vec<u8>]) -> Vec<u8> {
    let type_meta = encode_field(1, [encode_field(1, version), encode_field(2, kind)].concat());
    [PROTOBUF_MAGIC, &type_meta, &encode_field(2, fields.concat())].concat()
}

fn encode_map_entry(number: u32, name: &str, value: &str) -> Vec<u8> {
    encode_field(number, [encode_field(1, name), encode_field(2, value)].concat())
}

fn secret_with_password(password: &str) -> DecodedValue {
    let metadata =
        [encode_field(1, "db"), encode_map_entry(12, "last-applied-configuration", password)]
            .concat();
    let value = encode_object(
        "v1",
        "Secret",
        &[
            encode_field(1, metadata),
            encode_map_entry(2, "password", password),
            encode_field(99, password),
        ],
    );
    DecodedValue::decode(b"/elsewhere", &value, 7)
}

#[test]
fn decoded_protobuf_object_matches_api_server_json() {
    let metadata = [encode_field(1, "web"), encode_field(2, ""), encode_field(8, [8, 60])].concat();
    let target_port = encode_field(4, [&[8, 1][..], &encode_field(3, "http")].concat());
    let port = [&[3 << 3, 80][..], &target_port].concat();
    let service = encode_object(
        "v1",
        "Service",
        &[
            encode_field(1, metadata),
            encode_field(2, encode_field(1, port)),
            encode_field(77, "new"),
        ],
    );

    let expected_json = json!({
        "apiVersion": "v1", "kind": "Service", "#77": ["bmV3"],
        "metadata": {
            "name": "web",
            "creationTimestamp": "1970-01-01T00:01:00Z",
            "resourceVersion": "7",
        },
        "spec": {"ports": [{"port": 80, "targetPort": "http"}]},
    });
    assert_eq!(DecodedValue::decode(b"/registry/x", &service, 7).to_json(), expected_json);
}

#[test]
fn protobuf_decoder_reads_metadata_of_unknown_kind() {
    let unknown_object =
        encode_object("example.org/v1", "Thing", &[encode_field(1, encode_field(1, "one"))]);
    assert_eq!(
        DecodedValue::decode(b"/registry/x", &unknown_object, 7).to_json()["metadata"]["name"],
        "one"
    );
}

#[test]
fn value_description_names_storage_format_or_decode_error() {
    for (key, value, expected_description) in [
        (&b"/registry/a"[..], &b"{\"kind\":\"A\",\"apiVersion\":\"b/v1\"}"[..], "A b/v1, JSON"),
        (b"/registry/a", b"\xd9\xd9\xf7\xa1\x41a\xd6\x41x", "CBOR"),
        (b"/registry/a", b"k8s:enc:aescbc:v1:key2:\x01:", "encrypted: aescbc, key key2"),
        (b"/registry/a", b"k8s\0\x0a\x05", "undecodable: its protobuf is damaged"),
        (b"/registry/a", b"{\"a\"", "undecodable: its JSON is damaged"),
        (b"/registry/a", b"hello", "undecodable: it is neither protobuf, JSON nor CBOR"),
        (b"a", b"{hello", "text"),
        (b"a", b"\xff", "binary"),
        (b"a", &[CBOR_MAGIC, &[0x81; 100_000]].concat(), "undecodable: it is nested too deeply"),
    ] {
        assert_eq!(DecodedValue::decode(key, value, 1).describe(), expected_description);
    }
}

#[test]
fn cbor_decoder_converts_tagged_bytes_to_base64() {
    assert_eq!(
        DecodedValue::decode(b"a", b"\xd9\xd9\xf7\xa1\x41a\xd6\x41x", 1).to_json(),
        json!({"a": "eA=="})
    );
}

#[test]
fn secret_content_is_masked_until_revealed() {
    let secret_values = [
        &b"canary-one"[..],
        b"{\"metadata\": [{\"name\": \"canary-one\"}]}",
        b"k8s\0canary-one",
        b"\xffcanary",
    ];
    let other_secrets =
        secret_values.map(|value| DecodedValue::decode(b"/vault/secrets/db", value, 1));
    let older_objects = [
        secret_with_password("canary-two"),
        DecodedValue::decode(b"plain", b"{\"metadata\": [{\"name\": \"other\"}]}", 1),
    ];

    for object in other_secrets.into_iter().chain([secret_with_password("canary-one")]) {
        let changes = older_objects.each_ref().map(|older_object| {
            (
                object.changes(older_object),
                older_object.changes(&object),
                object.changed_lines(older_object),
            )
        });
        let output = format!("{} {} {changes:?}", object.to_text(), object.to_json());
        assert!(!output.contains("canary") && !output.contains("Y2FuYXJ5"), "{output}");

        let revealed_text = object.reveal(true).to_text();
        assert!(revealed_text.contains("canary"), "{revealed_text}");
    }
}

#[test]
fn masked_secret_reports_value_sizes_and_changed_fields() {
    assert_eq!(secret_with_password("12345").to_json()["data"]["password"], "<5 bytes hidden>");
    let expected_change =
        FieldChange { path: "data.password".into(), description: "changed".into() };
    assert!(
        secret_with_password("a").changes(&secret_with_password("b")).contains(&expected_change)
    );
}

#[test]
fn field_diff_pairs_reordered_conditions_by_type_field() {
    let object_with_conditions = |conditions: Value, revision| {
        let tree =
            json!({"apiVersion": "v1", "kind": "A", "metadata": {}, "conditions": conditions});
        DecodedValue::decode(b"a", tree.to_string().as_bytes(), revision)
    };
    let old_object =
        object_with_conditions(json!([{"type": "Ready", "since": 1}, {"type": "Other"}]), 1);
    let new_object =
        object_with_conditions(json!([{"type": "Other"}, {"type": "Ready", "since": 2}]), 2);

    assert_eq!(
        new_object.changes(&old_object),
        [FieldChange { path: "conditions[Ready].since".into(), description: "1 → 2".into() }]
    );
}

#[test]
fn displayed_key_has_control_characters_and_invalid_utf8_escaped() {
    assert_eq!(
        printable(b"a\x1b[2J\xff\\\n\xe2\x80\xae\xc3\xa9"),
        r"a\x1b[2J\xff\\\x0a\xe2\x80\xaeé"
    );
}

#[test]
fn displayed_key_shows_its_spaces_and_parses_back() {
    assert_eq!(printable(" a b  c\u{a0}d ".as_bytes()), r"\x20a b\x20\x20c\xc2\xa0d\x20");
    assert_eq!(parse_printable(br"a\b\x4"), br"a\b\x4");

    let mut rng = SplitMix64::new(1);
    for _ in 0..10_000 {
        let alphabet = b"\\x4f \n\xc2\xa0\xff";
        let key = Vec::from_iter((0..rng.below(8)).map(|_| alphabet[rng.index(alphabet.len())]));
        assert_eq!(parse_printable(printable(&key).as_bytes()), key);
    }
}

#[test]
fn numbers_are_shown_and_compared_as_stored() {
    type Encoder = fn(&str) -> Vec<u8>;
    let plain_json: Encoder = |fields| format!("{{{fields}}}").into();
    let custom_resource: Encoder =
        |fields| format!(r#"{{"apiVersion":"a/v1","kind":"A","metadata":{{}},{fields}}}"#).into();
    let json_in_protobuf: Encoder = |fields| {
        let data = encode_field(2, encode_field(1, format!("{{{fields}}}")));
        encode_object("apps/v1", "ControllerRevision", &[data])
    };

    for (encode, path) in
        [(plain_json, "id"), (custom_resource, "id"), (json_in_protobuf, "data.id")]
    {
        let decode = |id: &str| {
            let value = encode(&format!(r#""id":{id},"price":1.10,"huge":1e999"#));
            DecodedValue::decode(b"/a", &value, 1)
        };
        let old = decode("12345678901234567890123");
        let new = decode("12345678901234567890124");

        let manifest = new.clone().without_server_fields().to_pretty_json().unwrap();
        for text in [new.to_text(), new.to_tree().to_printable_line(), manifest] {
            let numbers = ["12345678901234567890124", "1.10", "1e999"];
            assert!(numbers.iter().all(|number| text.contains(number)), "{text}");
        }

        let description = "12345678901234567890123 → 12345678901234567890124".to_owned();
        assert_eq!(new.changes(&old), [FieldChange { path: path.into(), description }]);
        let lines = new.changed_lines(&old);
        let added_lines = lines.iter().filter(|line| line.kind == DiffLineKind::Added);
        assert_eq!(
            Vec::from_iter(added_lines.map(|line| line.text.trim())),
            [r#""id": 12345678901234567890124,"#]
        );
    }
}

#[test]
fn values_that_differ_in_any_byte_have_a_change_and_a_changed_line() {
    let long_text = "x".repeat(100);
    let values = [
        r#"{"a":1,"b":2}"#,
        r#"{"b":2,"a":1}"#,
        r#"{"a": 1, "b": 2}"#,
        r#"{"a":0,"a":1,"b":2}"#,
        r#"{"a":1.0,"b":2}"#,
        r#"{"a":"A"}"#,
        r#"{"a":"\u0041"}"#,
        r#"{"a":"\ud800"}"#,
        r#"{"a":[{"name":"x"},{"name":"y"}]}"#,
        r#"{"a":[{"name":"y"},{"name":"x"}]}"#,
        r#"{"metadata":{"resourceVersion":"1"}}"#,
        r#"{"metadata":{"resourceVersion":"2"}}"#,
        "",
        "a",
        "a\n",
        "a\r\n",
        "a\\x0d\n",
        &format!("{long_text}1"),
        &format!("{long_text}2"),
        &format!("{}1", "\0".repeat(5000)),
        &format!("{}2", "\0".repeat(5000)),
    ];

    for old_value in values {
        for new_value in values {
            let [old, new] =
                [old_value, new_value].map(|value| DecodedValue::decode(b"a", value.as_bytes(), 1));
            let is_equal = old_value == new_value;
            let changes = new.changes(&old);
            assert_eq!(changes.is_empty(), is_equal, "{old_value:?} {new_value:?}");
            assert_eq!(new.changed_lines(&old).is_empty(), is_equal, "{old_value:?} {new_value:?}");
            for change in changes {
                let sides = change.description.split_once(" → ");
                assert!(sides.is_none_or(|(old, new)| old != new), "{change:?}");
            }
        }
    }
}

#[test]
fn change_of_only_bookkeeping_fields_is_named() {
    let decode = |metadata: Value, revision| {
        let tree = json!({ "apiVersion": "v1", "kind": "A", "metadata": metadata });
        DecodedValue::decode(b"a", tree.to_string().as_bytes(), revision)
    };
    for name in ["managedFields", "resourceVersion"] {
        let changes = decode(json!({ name: "b" }), 2).changes(&decode(json!({ name: "a" }), 1));
        assert_eq!(changes[0].path, format!("metadata.{name}"));
    }
}

#[test]
fn setting_one_json_field_preserves_long_numbers() {
    let value = br#"{"spec":{"id":12345678901234567890123}}"#;
    assert_eq!(
        with_field(value, &["spec", "suspend"], &json!(true)).unwrap(),
        br#"{"spec":{"id":12345678901234567890123,"suspend":true}}"#
    );
}

#[test]
fn decoded_value_output_contains_no_terminal_control_characters() {
    let control_chars = "\u{1b}]0;x\u{7}\r\u{9b}\u{202e}";
    let tree = json!({
        "kind": control_chars,
        "apiVersion": control_chars,
        control_chars: 1,
        "metadata": {"managedFields": [{"manager": control_chars}]},
    });

    for value in [control_chars.to_owned(), tree.to_string()] {
        let object = DecodedValue::decode(b"a", value.as_bytes(), 1);
        let changes = object
            .changes(&DecodedValue::decode(b"a", b"{}", 1))
            .into_iter()
            .map(|change| change.path + &change.description);
        let texts = [object.to_text(), object.describe(), printable_json(&object.to_json())];
        let output: String =
            texts.into_iter().chain(object.last_field_manager()).chain(changes).collect();
        assert!(
            output.chars().all(|character| matches!(character, ' '..='~' | '\n' | '→' | '…')),
            "{output:?}"
        );
    }
}

#[test]
fn invisible_character_is_printed_as_lossless_json_escape() {
    let tree = json!({"data": {"word": "fa\u{200c}x"}});
    let text = DecodedValue::decode(b"/a", tree.to_string().as_bytes(), 1).to_text();
    assert!(text.is_ascii(), "{text}");
    assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), tree, "{text}");
}

#[test]
fn masking_hides_metadata_of_non_kubernetes_secret() {
    let value =
        br#"{"apiVersion":"v1","kind":"Login","type":"canary","metadata":{"password":"canary"}}"#;
    assert!(!DecodedValue::decode(b"/app/secrets/db", value, 1).to_text().contains("canary"));
}

#[test]
fn field_diff_limits_change_count_and_path_length() {
    let object_filled_with = |item: u8| {
        let value = json!({ "spec": { "n".repeat(20_000): vec![item; 5000] } }).to_string();
        DecodedValue::decode(b"/registry/a/b", value.as_bytes(), 1)
    };

    let changes = object_filled_with(1).changes(&object_filled_with(0));
    assert_eq!(changes.len(), 1000);
    assert!(changes.iter().all(|change| change.path.len() < 310 && change.path.ends_with('…')));
}

#[test]
fn decoder_distinguishes_deeply_nested_json_from_invalid_json() {
    let decode_error = |closing_braces: usize| {
        let value = r#"{"a":"#.repeat(200) + "1" + &"}".repeat(closing_braces);
        DecodedValue::decode(b"/registry/a/b", value.as_bytes(), 1).error()
    };

    assert_eq!(decode_error(200), Some(KubeDecodeError::TooDeep));
    assert_eq!(decode_error(199), Some(KubeDecodeError::Json));
}

#[test]
fn setting_one_protobuf_field_preserves_other_fields() {
    let encode_volume = |version: &str, policy: &str| {
        let spec = [encode_field(5, policy), encode_field(99, "unknown")].concat();
        encode_object(
            version,
            "PersistentVolume",
            &[encode_field(1, encode_field(1, "disk")), encode_field(2, spec)],
        )
    };
    let set_retain_policy = |value: &[u8]| {
        with_field(value, &["spec", "persistentVolumeReclaimPolicy"], &json!("Retain"))
    };

    assert_eq!(
        set_retain_policy(&encode_volume("v1", "Recycle")),
        Some(encode_volume("v1", "Retain"))
    );
    assert_eq!(set_retain_policy(&encode_volume("v9", "Delete")), None);
    assert_eq!(set_retain_policy(b"k8s:enc:aescbc:v1:key:bytes"), None);
}

fn encode_pod(name: &str, node: &str, phase: &str, generation: u8) -> Vec<u8> {
    let metadata = [encode_field(1, name), vec![7 << 3, generation]].concat();
    let fields = [
        encode_field(1, metadata),
        encode_field(2, encode_field(10, node)),
        encode_field(3, encode_field(1, phase)),
    ];
    encode_object("v1", "Pod", &fields)
}

#[test]
fn single_field_of_stored_object_equals_that_of_decoded_object() {
    let protobuf = encode_pod("web", "a", "Running", 1);
    let tree = DecodedValue::decode(b"/registry/pods/n/web", &protobuf, 1).to_json();
    let json = tree.to_string().into_bytes();
    for value in [&protobuf, &json] {
        let object = StoredObject::parse(value).unwrap();
        assert_eq!(object.field("spec.nodeName"), Some(json!("a")));
        assert_eq!(object.field("status").as_ref(), Some(&tree["status"]));
        assert_eq!(object.field("spec.affinity.nodeAffinity"), Some(Value::Null));
    }

    // A field that the schema lacks is not known to be absent.
    let future_pod = encode_object("v9", "Pod", &[]);
    assert_eq!(StoredObject::parse(&future_pod).unwrap().field("status.phase"), None);
}

#[test]
fn protobuf_objects_differ_only_in_status_if_spec_and_metadata_are_equal() {
    let pod = encode_pod("web", "a", "Running", 1);
    let compare = |other: Vec<u8>| {
        let other = StoredObject::parse(&other).unwrap();
        StoredObject::parse(&pod).unwrap().differs_only_in_status(&other)
    };
    assert_eq!(compare(encode_pod("web", "a", "Failed", 2)), Some(true));
    assert_eq!(compare(encode_pod("web", "b", "Running", 1)), Some(false));
    assert_eq!(compare(encode_pod("api", "a", "Running", 1)), Some(false));
}
