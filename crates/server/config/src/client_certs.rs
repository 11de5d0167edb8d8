//! Rejects configurations that ask for client certificates, but under which the member would check
//! none. Upstream etcd starts with them, and admits everybody.

use crate::config::{Config, TlsFiles};
use crate::settings::{FlagValue, FlagValues, default_value};
use crate::table::{self, FlagSpec};
use crate::{InvalidConfig, Url};

/// The flags that restrict who may connect.
const RESTRICTING_FLAGS: [&str; 9] = [
    "client-cert-auth",
    "trusted-ca-file",
    "client-cert-allowed-hostname",
    "client-crl-file",
    "peer-client-cert-auth",
    "peer-trusted-ca-file",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "peer-crl-file",
];

fn restricting_flags() -> impl Iterator<Item = &'static FlagSpec> {
    RESTRICTING_FLAGS.into_iter().map(|name| table::find(name).expect("flag is in the table"))
}

fn is_enabled(settings: &FlagValues, flag: &FlagSpec) -> bool {
    settings.value(flag) != default_value(flag)
}

/// Returns whether `settings` have the restriction of `flag`.
fn is_in_effect(settings: &FlagValues, flag: &FlagSpec) -> bool {
    // A trusted CA also makes the member require certificates.
    let ca_flag = table::find(&flag.name.replace("client-cert-auth", "trusted-ca-file"));
    is_enabled(settings, flag) || ca_flag.is_some_and(|ca_flag| is_enabled(settings, ca_flag))
}

/// Checks that each restriction applies to at least one listener.
pub(crate) fn check_listeners(config: &Config, settings: &FlagValues) -> Result<(), InvalidConfig> {
    let client_urls = [
        &config.listen_client_urls[..],
        &config.listen_client_http_urls,
        &config.listen_metrics_urls,
    ]
    .concat();

    for flag in restricting_flags().filter(|flag| is_enabled(settings, flag)) {
        if !flag.name.starts_with("peer-") {
            check_side(flag, "client", &config.client_tls, &client_urls)?;
        } else if !is_behind_peer_tls_proxy(config) {
            check_side(flag, "peer", &config.peer_tls, &config.listen_peer_urls)?;
        }
    }
    Ok(())
}

/// Returns whether another program terminates TLS for the peer port. The peer settings then serve
/// only to verify the members that this one dials.
fn is_behind_peer_tls_proxy(config: &Config) -> bool {
    let advertises_tls = config.initial_advertise_peer_urls.iter().all(Url::is_tls);
    advertises_tls && config.peer_tls.cert.is_none() && !config.peer_tls.cert_auth
}

fn check_side(
    flag: &FlagSpec,
    side: &str,
    files: &TlsFiles,
    urls: &[Url],
) -> Result<(), InvalidConfig> {
    let name = flag.name;
    if !files.requires_client_cert() {
        let prefix = if side == "peer" { "peer-" } else { "" };
        return Err(InvalidConfig(format!(
            "--{name} needs --{prefix}trusted-ca-file: without it {side}s are not asked for a \
             certificate, and upstream etcd would accept every {side}"
        )));
    }
    if !urls.iter().any(Url::is_tls) {
        return Err(InvalidConfig(format!(
            "--{name} is set, but no URL in --listen-{side}-urls uses TLS, so no {side} would be \
             asked for a certificate: use an https:// URL, or remove the setting"
        )));
    }
    Ok(())
}

/// Checks that a configuration file has the restrictions of the command line and the environment,
/// which it replaces.
pub(crate) fn check_replaced_sources(
    file_settings: &FlagValues,
    command_line: &FlagValues,
    env: &[(String, String)],
) -> Result<(), InvalidConfig> {
    for flag in restricting_flags().filter(|flag| !is_in_effect(file_settings, flag)) {
        let variable = flag.env_var();
        let is_restriction = |text: &str| {
            FlagValue::parse(flag.kind, text).is_ok_and(|value| value != default_value(flag))
        };
        let source = if is_enabled(command_line, flag) {
            format!("--{}", flag.name)
        } else if env.iter().any(|(name, text)| *name == variable && is_restriction(text)) {
            variable
        } else {
            continue;
        };
        return Err(ignored_error(&format!("{source} beside a configuration file"), flag));
    }
    Ok(())
}

/// Checks that a key of the configuration file, which is not read at its dotted `path`, is not a
/// restriction that the member lacks.
pub(crate) fn check_ignored_key(settings: &FlagValues, path: &str) -> Result<(), InvalidConfig> {
    let key = path.rsplit_once('.').map_or(path, |(_, key)| key);
    let name = key.replace('_', "-");
    match restricting_flags().find(|flag| flag.name == name) {
        Some(flag) if !is_in_effect(settings, flag) => {
            Err(ignored_error(&format!("{path} in the configuration file"), flag))
        }
        _ => Ok(()),
    }
}

fn ignored_error(source: &str, flag: &FlagSpec) -> InvalidConfig {
    let remedy = match flag.yaml_path.and_then(|path| path.split_once('.')) {
        Some((section, key)) => format!("set {key} in the file's section {section}"),
        None => "use flags instead of the file, which cannot have this setting".to_owned(),
    };
    InvalidConfig(format!(
        "{source} has no effect, so the member would admit callers that it should refuse: {remedy}"
    ))
}
