//! Fuzzes the rendering of stored values by `etcdctl show` and `etcdctl history`. The output must
//! not contain terminal control characters.

use mainstay_kube_objects::DecodedValue;

use crate::FuzzTarget;

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "objects", seed_inputs, run_input };

const NAMESPACE: &[u8] =
    b"k8s\0\n\x0f\n\x02v1\x12\tNamespace\x12\x12\n\x06\n\x04prod\x1a\x08\n\x06Active";
const SECRET: &[u8] = br#"{"apiVersion":"v1","kind":"Secret","metadata":{"annotations":{"a":"b"}},"data":{"c":"ZA=="}}"#;

fn seed_inputs() -> Vec<Vec<u8>> {
    let pod = b"k8s\0\n\x09\n\x02v1\x12\x03Pod\x12\x0d\n\x02\x42\x00\x12\x07\x12\x05\n\x03web";
    let cbor = b"\xd9\xd9\xf7\xa2\x44kind\x41A\x41b\x82\x01\xd6\x41\x00";
    [NAMESPACE, SECRET, pod, cbor, b"k8s:enc:aescbc:v1:key:data", b"text"]
        .map(<[u8]>::to_vec)
        .into()
}

fn run_input(input: &[u8]) -> u64 {
    let object = DecodedValue::decode(b"/registry/a/b", input, 2);
    let mut outputs = vec![
        object.to_text(),
        object.describe(),
        object.clone().reveal(true).without_server_fields().to_text(),
    ];
    outputs.extend(object.last_field_manager());
    for older_object in
        [NAMESPACE, SECRET].map(|value| DecodedValue::decode(b"/registry/a/b", value, 1))
    {
        outputs.extend(
            object
                .changes(&older_object)
                .into_iter()
                .map(|change| change.path + &change.description),
        );
        outputs.extend(object.changed_lines(&older_object).into_iter().map(|line| line.text));
    }

    let is_unsafe_char = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    assert!(!outputs.concat().contains(is_unsafe_char));
    object.describe().len() as u64
}
