//! The members' settings, as environment files for systemd.
//!
//! They are variables rather than flags, because upstream etcd ignores variables that it lacks.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_config::{ConfigNotice, ConfigOutcome, ConfigSources, table};
use mainstay_encryption::EncryptionKeys;

use super::spec::{ClusterSpec, HostSpec, MEMBER_COMMON_NAME};

/// Where `deploy/etcd-supervised.service` expects a host's files.
pub(super) const HOST_DIR: &str = "/etc/etcd-supervised";
/// The unit's `StateDirectory`.
pub(super) const STATE_DIR: &str = "/var/lib/etcd";
pub(super) const DATA_DIR: &str = "/var/lib/etcd/supervised";
pub(super) const SETTINGS_FILE: &str = "etcd.env";
/// The list of hosts. A running member ignores it, so a change needs no restart.
pub(super) const HOST_LIST_VARIABLE: &str = "ETCD_INITIAL_CLUSTER";

/// Environment variables by name.
pub(super) type Variables = BTreeMap<String, String>;

/// Returns a host's variables, or an error if its member would not start with them.
pub(super) fn collect(spec: &ClusterSpec, host: &HostSpec) -> Result<Variables> {
    let generated = generate(spec, host);
    let mut variables = generated.clone();
    for (key, value) in spec.settings.iter().chain(&host.settings) {
        let is_flag = key.starts_with(|c: char| c.is_ascii_lowercase());
        let name = if is_flag {
            format!("ETCD_{}", key.replace('-', "_").to_ascii_uppercase())
        } else {
            key.clone()
        };
        ensure!(
            name.starts_with(|c: char| c.is_ascii_uppercase())
                && name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_'),
            "{key} is neither a flag such as log-level nor a variable such as AWS_REGION"
        );
        ensure!(
            !generated.contains_key(&name) || name.starts_with("ETCD_LISTEN_"),
            "remove {key}, which is generated for each host"
        );
        // A host can cancel a setting of the cluster by giving it no value.
        let Some(value) = value.as_ref().or(generated.get(&name)) else {
            variables.remove(&name);
            continue;
        };
        ensure!(!value.contains(char::is_control), "the value of {key} must be a single line");
        variables.insert(name, value.clone());
    }

    validate(variables.clone())?;
    Ok(variables)
}

fn generate(spec: &ClusterSpec, host: &HostSpec) -> Variables {
    let members: Vec<String> =
        spec.addresses().map(|host| format!("{host}={}", host.peer_url())).collect();
    let host = &host.address;
    let peer_url = host.peer_url();
    // Binding the host's own address fails if these files are copied to another host. etcd does not
    // bind DNS names.
    let listen_peer_url = if host.ip().is_some() { &peer_url } else { "https://0.0.0.0:2380" };
    let cert_file = format!("{HOST_DIR}/member.crt");
    let key_file = format!("{HOST_DIR}/member.key");
    let ca_file = format!("{HOST_DIR}/ca.crt");

    [
        ("ETCD_NAME", host.as_str()),
        ("ETCD_DATA_DIR", DATA_DIR),
        (HOST_LIST_VARIABLE, &members.join(",")),
        ("ETCD_LISTEN_CLIENT_URLS", "https://0.0.0.0:2379"),
        ("ETCD_ADVERTISE_CLIENT_URLS", &host.client_url()),
        ("ETCD_CERT_FILE", &cert_file),
        ("ETCD_KEY_FILE", &key_file),
        ("ETCD_TRUSTED_CA_FILE", &ca_file),
        ("ETCD_CLIENT_CERT_AUTH", "true"),
        ("ETCD_LISTEN_PEER_URLS", listen_peer_url),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", &peer_url),
        ("ETCD_PEER_CERT_FILE", &cert_file),
        ("ETCD_PEER_KEY_FILE", &key_file),
        ("ETCD_PEER_TRUSTED_CA_FILE", &ca_file),
        ("ETCD_PEER_CLIENT_CERT_AUTH", "true"),
        ("ETCD_PEER_CERT_ALLOWED_CN", MEMBER_COMMON_NAME),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()))
    .into()
}

/// Checks a host's settings with the member's own configuration parser.
fn validate(variables: Variables) -> Result<()> {
    let env = Vec::from_iter(variables);
    let read_file = &|_: &str| Err(std::io::Error::other("it would override all other settings"));
    let sources = ConfigSources { args: &[], env: &env, read_file, default_host: &|| None };
    let (config, notices) = match mainstay_config::load(&sources) {
        ConfigOutcome::Run { config, notices } => (config, notices),
        ConfigOutcome::Refused { error, .. } => bail!(error),
        ConfigOutcome::Print { stderr, .. } => {
            bail!(
                "{}",
                stderr.lines().next().unwrap_or("etcd would exit without starting a member")
            )
        }
    };

    for notice in notices {
        if let ConfigNotice::UnknownVariable { name, advice } = notice {
            bail!(
                "{} is unknown: {}",
                to_key(&name),
                advice.unwrap_or("see docs/reference/flags.md")
            );
        }
    }
    if let Some(archive) = &config.archive {
        check_archive_url(&archive.url).context("archive-url")?;
    }
    crate::supervisor::check_supported(&config)
}

/// Returns an environment file, quoted as in systemd.exec(5).
pub(super) fn render(variables: &Variables) -> String {
    let mut text = "# Generated from cluster.yaml. Changes here are overwritten.\n".to_owned();
    for (name, value) in variables {
        let line = if value.contains([' ', '"', '\'', '\\']) {
            format!("{name}=\"{}\"\n", value.replace('\\', "\\\\").replace('"', "\\\""))
        } else {
            format!("{name}={value}\n")
        };
        text.push_str(&line);
    }
    text
}

/// Returns the name by which the cluster file sets a variable.
pub(super) fn to_key(name: &str) -> String {
    let flag = name.strip_prefix("ETCD_").map(|flag| flag.replace('_', "-").to_ascii_lowercase());
    flag.unwrap_or_else(|| name.to_owned())
}

/// Checks the form of an archive's URL, without accessing the archive.
fn check_archive_url(url: &str) -> Result<()> {
    mainstay_archive_store::open(url, None, Arc::new(EncryptionKeys::new(None)), None)?;
    Ok(())
}

/// Returns the old and new value of a variable, or only the kind of change if they may be secret.
pub(super) fn describe_change(name: &str, old: Option<&String>, new: Option<&String>) -> String {
    let is_flag = table::all_flags().any(|flag| flag.env_var() == name);
    // A URL can have credentials in its user or its query.
    let has_credentials = old.into_iter().chain(new).any(|value| value.contains(['@', '?']));
    if is_flag && !name.starts_with("ETCD_DISCOVERY") && !has_credentials {
        let show = |value: Option<&String>| {
            value.map_or("unset".to_owned(), |value| value.escape_debug().to_string())
        };
        return format!("{} -> {}", show(old), show(new));
    }
    match (old, new) {
        (None, _) => "added",
        (_, None) => "removed",
        _ => "changed",
    }
    .to_owned()
}
