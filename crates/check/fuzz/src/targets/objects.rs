//! Target for stored values as `etcdctl show` and `history` print them. No control byte may come
//! out.

use mainstay_kube_objects::Object;

use crate::Target;

pub(crate) const TARGET: Target = Target { name: "objects", seeds, run };

const NAMESPACE: &[u8] =
    b"k8s\0\n\x0f\n\x02v1\x12\tNamespace\x12\x12\n\x06\n\x04prod\x1a\x08\n\x06Active";
const SECRET: &[u8] = br#"{"apiVersion":"v1","kind":"Secret","metadata":{"annotations":{"a":"b"}},"data":{"c":"ZA=="}}"#;

fn seeds() -> Vec<Vec<u8>> {
    let pod = b"k8s\0\n\x09\n\x02v1\x12\x03Pod\x12\x0d\n\x02\x42\x00\x12\x07\x12\x05\n\x03web";
    let cbor = b"\xd9\xd9\xf7\xa2\x44kind\x41A\x41b\x82\x01\xd6\x41\x00";
    [NAMESPACE, SECRET, pod, cbor, b"k8s:enc:aescbc:v1:key:data", b"text"]
        .map(<[u8]>::to_vec)
        .into()
}

fn run(input: &[u8]) -> u64 {
    let object = Object::decode(b"/registry/a/b", input, 2);
    let mut shown =
        vec![object.text(), object.describe(), object.clone().reveal(true).for_apply().text()];
    shown.extend(object.manager());
    for older in [NAMESPACE, SECRET].map(|it| Object::decode(b"/registry/a/b", it, 1)) {
        shown.extend(object.changes(&older).into_iter().map(|it| it.path + &it.what));
        shown.extend(object.changed_lines(&older).into_iter().map(|it| it.text));
    }
    assert!(
        !shown
            .concat()
            .contains(|letter: char| letter.is_control() && !matches!(letter, '\n' | '\t'))
    );
    object.describe().len() as u64
}
