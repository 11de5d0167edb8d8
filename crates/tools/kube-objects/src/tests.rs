//! Values of every format, as they are shown.

use super::*;

fn field(number: u32, value: impl AsRef<[u8]>) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::bytes::encode(number, &value.as_ref().to_vec(), &mut bytes);
    bytes
}

fn stored(version: &str, kind: &str, fields: &[Vec<u8>]) -> Vec<u8> {
    let kind = field(1, [field(1, version), field(2, kind)].concat());
    [PROTOBUF, &kind, &field(2, fields.concat())].concat()
}

fn pair(number: u32, name: &str, value: &str) -> Vec<u8> {
    field(number, [field(1, name), field(2, value)].concat())
}

fn secret(password: &str) -> Object {
    let metadata = [field(1, "db"), pair(12, "last-applied-configuration", password)].concat();
    let value = stored(
        "v1",
        "Secret",
        &[field(1, metadata), pair(2, "password", password), field(99, password)],
    );
    Object::decode(b"/elsewhere", &value, 7)
}

#[test]
fn protobuf_has_the_names_and_forms_of_the_api() {
    let metadata = [field(1, "web"), field(2, ""), field(8, [8, 60])].concat();
    let port = [&[3 << 3, 80][..], &field(4, [&[8, 1][..], &field(3, "http")].concat())].concat();
    let service =
        stored("v1", "Service", &[field(1, metadata), field(2, field(1, port)), field(77, "new")]);
    let expected = json!({
        "apiVersion": "v1", "kind": "Service", "#77": ["bmV3"],
        "metadata": {"name": "web", "creationTimestamp": "1970-01-01T00:01:00Z", "resourceVersion": "7"},
        "spec": {"ports": [{"port": 80, "targetPort": "http"}]},
    });
    assert_eq!(Object::decode(b"/registry/x", &service, 7).json(), expected);
    let unknown = stored("example.org/v1", "Thing", &[field(1, field(1, "one"))]);
    assert_eq!(Object::decode(b"/registry/x", &unknown, 7).json()["metadata"]["name"], "one");
}

#[test]
fn each_format_is_named() {
    for (key, value, described) in [
        (&b"/registry/a"[..], &b"{\"kind\":\"A\",\"apiVersion\":\"b/v1\"}"[..], "A b/v1, JSON"),
        (b"/registry/a", b"\xd9\xd9\xf7\xa1\x41a\xd6\x41x", "CBOR"),
        (b"/registry/a", b"k8s:enc:aescbc:v1:key2:\x01:", "encrypted: aescbc, key key2"),
        (b"/registry/a", b"k8s\0\x0a\x05", "undecodable: its protobuf is damaged"),
        (b"/registry/a", b"{\"a\"", "undecodable: its JSON is damaged"),
        (b"/registry/a", b"hello", "undecodable: it is neither protobuf, JSON nor CBOR"),
        (b"a", b"{hello", "text"),
        (b"a", b"\xff", "binary"),
        (b"a", &[CBOR, &[0x81; 100_000]].concat(), "undecodable: it is nested too deeply"),
    ] {
        assert_eq!(Object::decode(key, value, 1).describe(), described);
    }
    assert_eq!(
        Object::decode(b"a", b"\xd9\xd9\xf7\xa1\x41a\xd6\x41x", 1).json(),
        json!({"a": "eA=="})
    );
}

#[test]
fn a_secret_shows_names_and_sizes_until_it_is_revealed() {
    let others = [
        &b"canary-one"[..],
        b"{\"metadata\": [{\"name\": \"canary-one\"}]}",
        b"k8s\0canary-one",
        b"\xffcanary",
    ];
    let others = others.map(|value| Object::decode(b"/vault/secrets/db", value, 1));
    let older = [
        secret("canary-two"),
        Object::decode(b"plain", b"{\"metadata\": [{\"name\": \"other\"}]}", 1),
    ];
    for object in others.into_iter().chain([secret("canary-one")]) {
        let changes = older
            .each_ref()
            .map(|it| (object.changes(it), it.changes(&object), object.changed_lines(it)));
        let shown = format!("{} {} {changes:?}", object.text(), object.json());
        assert!(!shown.contains("canary") && !shown.contains("Y2FuYXJ5"), "{shown}");
        let revealed = object.reveal(true).text();
        assert!(revealed.contains("canary"), "{revealed}");
    }
    assert_eq!(secret("12345").json()["data"]["password"], "<5 bytes hidden>");
    let changed = Change { path: "data.password".into(), what: "changed".into() };
    assert!(secret("a").changes(&secret("b")).contains(&changed));
}

#[test]
fn items_of_lists_are_matched_by_their_names() {
    let object = |conditions: Value, revision| {
        let tree =
            json!({"apiVersion": "v1", "kind": "A", "metadata": {}, "conditions": conditions});
        Object::decode(b"a", tree.to_string().as_bytes(), revision)
    };
    let old = object(json!([{"type": "Ready", "since": 1}, {"type": "Other"}]), 1);
    let new = object(json!([{"type": "Other"}, {"type": "Ready", "since": 2}]), 2);
    assert_eq!(
        new.changes(&old),
        [Change { path: "conditions[Ready].since".into(), what: "1 → 2".into() }]
    );
}

#[test]
fn nothing_commands_a_terminal() {
    assert_eq!(
        printable(b"a\x1b[2J\xff\\\n\xe2\x80\xae\xc3\xa9"),
        r"a\x1b[2J\xff\\\x0a\xe2\x80\xaeé"
    );
    let hostile = "\u{1b}]0;x\u{7}\r\u{9b}\u{202e}";
    let tree = json!({"kind": hostile, "apiVersion": hostile, hostile: 1, "metadata": {"managedFields": [{"manager": hostile}]}});
    for value in [hostile.to_owned(), tree.to_string()] {
        let object = Object::decode(b"a", value.as_bytes(), 1);
        let changes = object
            .changes(&Object::decode(b"a", b"{}", 1))
            .into_iter()
            .map(|it| it.path + &it.what);
        let texts = [object.text(), object.describe(), printable_json(&object.json())];
        let shown: String = texts.into_iter().chain(object.manager()).chain(changes).collect();
        assert!(shown.chars().all(|it| matches!(it, ' '..='~' | '\n' | '→' | '…')), "{shown:?}");
    }
}

#[test]
fn an_invisible_character_comes_back_from_the_text() {
    let tree = json!({"data": {"word": "fa\u{200c}x"}});
    let text = Object::decode(b"/a", tree.to_string().as_bytes(), 1).text();
    assert!(text.is_ascii() && serde_json::from_str::<Value>(&text).unwrap() == tree, "{text}");
}

#[test]
fn only_a_secret_of_kubernetes_has_public_fields() {
    let value =
        br#"{"apiVersion":"v1","kind":"Login","type":"canary","metadata":{"password":"canary"}}"#;
    assert!(!Object::decode(b"/app/secrets/db", value, 1).text().contains("canary"));
}

#[test]
fn long_names_and_many_changes_take_little_memory() {
    let object = |item: u8| {
        let value = json!({ "spec": { "n".repeat(20_000): vec![item; 5000] } }).to_string();
        Object::decode(b"/registry/a/b", value.as_bytes(), 1)
    };
    let changes = object(1).changes(&object(0));
    assert_eq!(changes.len(), 1000);
    assert!(changes.iter().all(|it| it.path.len() < 310 && it.path.ends_with('…')));
}

#[test]
fn deep_json_is_not_taken_for_damaged() {
    let error = |closed: usize| {
        let value = r#"{"a":"#.repeat(200) + "1" + &"}".repeat(closed);
        Object::decode(b"/registry/a/b", value.as_bytes(), 1).error()
    };
    assert_eq!([error(200), error(199)], [Some(DecodeError::TooDeep), Some(DecodeError::Json)]);
}

#[test]
fn with_field_preserves_other_protobuf_fields() {
    let volume = |version: &str, policy: &str| {
        let spec = [field(5, policy), field(99, "unknown")].concat();
        stored(version, "PersistentVolume", &[field(1, field(1, "disk")), field(2, spec)])
    };
    let retain = |value: &[u8]| {
        with_field(value, &["spec", "persistentVolumeReclaimPolicy"], &json!("Retain"))
    };

    assert_eq!(retain(&volume("v1", "Recycle")), Some(volume("v1", "Retain")));
    assert_eq!(retain(&volume("v9", "Delete")), None);
    assert_eq!(retain(b"k8s:enc:aescbc:v1:key:bytes"), None);
}
