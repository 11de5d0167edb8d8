//! Parser for `--cipher-suites`: accepts all names that Go knows, and selects the supported suites.

use crate::{Invalid, Notice};

/// All supported suites of TLS 1.2. They have forward secrecy and authenticated encryption.
const SUPPORTED: [&str; 6] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
];

/// Suites of TLS 1.3. As in Go, they may be listed, but TLS 1.3 always uses all of them.
const TLS13_SUITES: [&str; 3] =
    ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// Suites that only Go supports. They lack forward secrecy, or use ciphers that are broken or hard
/// to use safely.
const WEAK: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// Returns the supported TLS 1.2 suites in the list of `flag`, by IANA's names. Weak suites are
/// left out with a warning, because such lists are copied from release to release.
///
/// # Errors
/// Go does not know a name (the error text is etcd's), or the list has no supported suite.
pub fn tls12_suites(
    flag: &str,
    names: &[String],
    notices: &mut Vec<Notice>,
) -> Result<Vec<String>, Invalid> {
    let mut suites: Vec<String> = Vec::new();
    let mut left_out: Vec<&str> = Vec::new();
    let mut has_tls13 = false;
    for name in names {
        // etcd accepts these two names without `_SHA256` too.
        let full = match name.strip_suffix("_CHACHA20_POLY1305") {
            Some(_) => format!("{name}_SHA256"),
            None => name.clone(),
        };
        if SUPPORTED.contains(&full.as_str()) {
            if !suites.contains(&full) {
                suites.push(full);
            }
        } else if WEAK.contains(&name.as_str()) {
            left_out.push(name);
        } else if TLS13_SUITES.contains(&name.as_str()) {
            has_tls13 = true;
        } else {
            return Err(Invalid(format!("unexpected TLS cipher suite {name:?}")));
        }
    }
    if left_out.is_empty() {
        return Ok(suites);
    }
    let left_out = left_out.join(",");
    if suites.is_empty() && !has_tls13 {
        return Err(Invalid(format!(
            "--{flag} lists only unsupported cipher suites, which lack forward secrecy or \
             authenticated encryption ({left_out}); add one of {}",
            SUPPORTED.join(", ")
        )));
    }
    notices.push(Notice::warn(format!(
        "--{flag}: ignoring {left_out}, which lack forward secrecy or authenticated encryption; \
         clients use the other suites in the list"
    )));
    Ok(suites)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(names: &[&str]) -> Result<(Vec<String>, Vec<Notice>), Invalid> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut notices = Vec::new();
        let suites = tls12_suites("cipher-suites", &names, &mut notices)?;
        Ok((suites, notices))
    }

    #[test]
    fn every_name_that_go_knows_is_taken_or_left_out_with_a_warning() {
        for name in SUPPORTED {
            assert_eq!(read(&[name, name]), Ok((vec![name.to_owned()], vec![])));
        }
        assert_eq!(read(&TLS13_SUITES), Ok((vec![], vec![])));
        for name in WEAK {
            let (suites, notices) = read(&[name, SUPPORTED[0]]).expect("the other suite is enough");
            assert_eq!(suites, [SUPPORTED[0]]);
            let [Notice::Warn(text)] = &notices[..] else { panic!("{notices:?}") };
            assert!(text.contains(&format!("ignoring {name},")), "{text}");
            assert_eq!(read(&[name, TLS13_SUITES[0]]).map(|(suites, _)| suites), Ok(vec![]));
            let why = read(&[name]).expect_err("no suite is left").to_string();
            assert!(why.contains("only unsupported cipher suites"), "{why}");
        }
        for kind in ["RSA", "ECDSA"] {
            let short = format!("TLS_ECDHE_{kind}_WITH_CHACHA20_POLY1305");
            assert_eq!(read(&[&short]), Ok((vec![format!("{short}_SHA256")], vec![])));
        }
        for name in ["", "tls_aes_128_gcm_sha256", "TLS_RSA_WITH_CHACHA20_POLY1305", "AES128-SHA"] {
            assert_eq!(
                read(&[name]),
                Err(Invalid(format!("unexpected TLS cipher suite {name:?}")))
            );
        }
    }
}
