//! Parser for `--cipher-suites`: accepts all names that Go knows, and selects the supported suites.

use crate::{ConfigNotice, InvalidConfig};

/// The supported TLS 1.2 suites, all with forward secrecy and authenticated encryption.
const SUPPORTED_SUITES: [&str; 6] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
];

/// TLS 1.3 suites. As in Go, they may be listed, but all of them are always enabled.
const TLS13_SUITES: [&str; 3] =
    ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// Suites that only Go supports. They lack forward secrecy, or use ciphers that are broken or hard
/// to use safely.
const WEAK_SUITES: [&str; 16] = [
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

/// Returns the IANA names of the supported TLS 1.2 suites in `names`. Messages refer to `flag`.
///
/// Weak suites are skipped with a warning instead of being rejected, because users carry such lists
/// over from release to release.
///
/// # Errors
/// Fails with etcd's message if Go does not know a name. Also fails if all listed suites are weak.
pub fn select_tls12_suites(
    flag: &str,
    names: &[String],
    notices: &mut Vec<ConfigNotice>,
) -> Result<Vec<String>, InvalidConfig> {
    let mut suites: Vec<String> = Vec::new();
    let mut weak_suites: Vec<&str> = Vec::new();
    let mut has_tls13 = false;
    for name in names {
        // etcd also accepts the two ChaCha20 suites without the `_SHA256` suffix.
        let full_name = match name.strip_suffix("_CHACHA20_POLY1305") {
            Some(_) => format!("{name}_SHA256"),
            None => name.clone(),
        };
        if SUPPORTED_SUITES.contains(&full_name.as_str()) {
            if !suites.contains(&full_name) {
                suites.push(full_name);
            }
        } else if WEAK_SUITES.contains(&name.as_str()) {
            weak_suites.push(name);
        } else if TLS13_SUITES.contains(&name.as_str()) {
            has_tls13 = true;
        } else {
            return Err(InvalidConfig(format!("unexpected TLS cipher suite {name:?}")));
        }
    }

    if weak_suites.is_empty() {
        return Ok(suites);
    }

    let weak_list = weak_suites.join(",");
    if suites.is_empty() && !has_tls13 {
        return Err(InvalidConfig(format!(
            "--{flag} lists only unsupported cipher suites, which lack forward secrecy or \
             authenticated encryption ({weak_list}); add one of {}",
            SUPPORTED_SUITES.join(", ")
        )));
    }
    notices.push(ConfigNotice::warn(format!(
        "--{flag}: ignoring {weak_list}, which lack forward secrecy or authenticated encryption; \
         clients use the other suites in the list"
    )));
    Ok(suites)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_suites(names: &[&str]) -> Result<(Vec<String>, Vec<ConfigNotice>), InvalidConfig> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut notices = Vec::new();
        let suites = select_tls12_suites("cipher-suites", &names, &mut notices)?;
        Ok((suites, notices))
    }

    #[test]
    fn supported_cipher_suites_are_accepted_and_deduplicated() {
        for name in SUPPORTED_SUITES {
            assert_eq!(parse_suites(&[name, name]), Ok((vec![name.to_owned()], vec![])));
        }
        assert_eq!(parse_suites(&TLS13_SUITES), Ok((vec![], vec![])));
    }

    #[test]
    fn weak_cipher_suite_is_skipped_unless_no_other_remains() {
        for name in WEAK_SUITES {
            let (suites, notices) =
                parse_suites(&[name, SUPPORTED_SUITES[0]]).expect("the other suite is enough");
            assert_eq!(suites, [SUPPORTED_SUITES[0]]);
            let [ConfigNotice::Warn(warning)] = &notices[..] else { panic!("{notices:?}") };
            assert!(warning.contains(&format!("ignoring {name},")), "{warning}");

            assert_eq!(
                parse_suites(&[name, TLS13_SUITES[0]]).map(|(suites, _)| suites),
                Ok(vec![])
            );
            let error = parse_suites(&[name]).expect_err("no suite is left").to_string();
            assert!(error.contains("only unsupported cipher suites"), "{error}");
        }
    }

    #[test]
    fn chacha20_suites_are_accepted_without_sha256_suffix() {
        for key_type in ["RSA", "ECDSA"] {
            let short_name = format!("TLS_ECDHE_{key_type}_WITH_CHACHA20_POLY1305");
            assert_eq!(
                parse_suites(&[&short_name]),
                Ok((vec![format!("{short_name}_SHA256")], vec![]))
            );
        }
    }

    #[test]
    fn unknown_cipher_suite_is_rejected() {
        for name in ["", "tls_aes_128_gcm_sha256", "TLS_RSA_WITH_CHACHA20_POLY1305", "AES128-SHA"] {
            assert_eq!(
                parse_suites(&[name]),
                Err(InvalidConfig(format!("unexpected TLS cipher suite {name:?}")))
            );
        }
    }
}
