//! `etcdctl console`: starts the web console, and tells it how commands reach the same source.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use mainstay_cli::insight::{ConsoleArgs, OfflineSnapshotArgs};
use mainstay_console::{SourceDescription, SourceFlag};
use serde_json::json;

use crate::error::EtcdctlError;
use crate::output::print_line;
use crate::session::Session;

pub(super) async fn run(session: &Session, args: &ConsoleArgs) -> Result<(), EtcdctlError> {
    let (source, _snapshot_copy) = super::open_source_quietly(session, &args.offline).await?;
    let description = match &args.offline.snapshot {
        Some(path) => describe_snapshot(path, &args.offline),
        None => describe_cluster(session),
    };

    let to_listen_error = |error| {
        EtcdctlError::general(format!(
            "the console cannot listen on port {} (--port): {error}",
            args.port
        ))
    };
    let listener = mainstay_console::listen(args.port).await.map_err(to_listen_error)?;
    let port = listener.local_addr().map_err(to_listen_error)?.port();

    let is_json = super::is_json_output(session);
    if !is_json {
        print_line(&format!(
            "The console is read-only. Press Ctrl-C to stop it.\nFrom another machine, first \
             run: ssh -L {port}:127.0.0.1:{port} THIS-HOST"
        ));
    }

    let announce_link = move |link: &str| {
        print_line(&if is_json {
            json!({ "link": link }).to_string()
        } else {
            format!("This link works once: {link}")
        })
    };
    mainstay_console::serve(listener, source, description, Box::new(announce_link))
        .await
        .map_err(to_listen_error)
}

/// Returns a path that works in every directory.
fn absolute_path(path: Option<&PathBuf>) -> Option<OsString> {
    Some(std::path::absolute(path?).ok()?.into())
}

fn describe_snapshot(path: &Path, args: &OfflineSnapshotArgs) -> SourceDescription {
    let paths = [("snapshot", &args.snapshot), ("archive-keys", &args.archive_keys)];
    let flags = paths.into_iter().filter_map(|(name, path)| {
        Some(SourceFlag { name, value: absolute_path(path.as_ref())?, variable: None })
    });
    SourceDescription {
        name: path.display().to_string(),
        is_snapshot: true,
        flags: flags.collect(),
    }
}

/// Describes the connection without its secrets. A command asks for the password.
fn describe_cluster(session: &Session) -> SourceDescription {
    let flags = &session.flags;
    let text = |text: &str| (!text.is_empty()).then(|| OsString::from(text));
    let changed = |value: bool, default: bool| (value != default).then(|| value.to_string().into());
    let endpoints = session.endpoints();
    let user = match flags.user.split_once(':') {
        Some((name, _)) if flags.password.is_empty() => name,
        _ => &flags.user,
    };

    let values = [
        ("endpoints", text(&endpoints.join(",")).filter(|_| flags.discovery_srv.is_empty())),
        ("discovery-srv", text(&flags.discovery_srv)),
        ("discovery-srv-name", text(&flags.discovery_srv_name)),
        ("insecure-discovery", changed(flags.insecure_discovery, true)),
        ("insecure-transport", changed(flags.insecure_transport, true)),
        ("insecure-skip-tls-verify", changed(flags.insecure_skip_tls_verify, false)),
        ("cacert", absolute_path(flags.cacert.as_ref())),
        ("cert", absolute_path(flags.cert.as_ref())),
        ("key", absolute_path(flags.key.as_ref())),
        ("user", text(user)),
    ];
    let flags = values.into_iter().filter_map(|(name, value)| {
        let variable = format!("ETCDCTL_{}", name.to_uppercase().replace('-', "_"));
        let variable = std::env::var_os(&variable).map(|_| variable);
        Some(SourceFlag { name, value: value?, variable })
    });
    SourceDescription { name: endpoints.join(", "), is_snapshot: false, flags: flags.collect() }
}
