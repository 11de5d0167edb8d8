//! `etcdctl settings`: lists and changes the runtime settings of all members.

use mainstay_cli::insight::{OfflineSnapshotArgs, SettingsCommand};
use mainstay_diagnostics::{DiagnosticReport, ReportCell, ReportSpan, ReportTable, sanitize_line};
use mainstay_proto::mainstaypb::{ChangeSettingsRequest, Setting};

use crate::error::EtcdctlError;
use crate::session::Session;

pub(super) async fn run(session: &Session, args: &SettingsCommand) -> Result<(), EtcdctlError> {
    let request = build_request(args)?;
    let (source, _) = super::open_source(session, &OfflineSnapshotArgs::default()).await?;

    let mut rows = Vec::new();
    let mut failures = Vec::new();
    for member in source.fetch_state(ReportSpan::ending_now(1, 1)).await?.members {
        let to_row = |setting: Setting| {
            let expiry = if setting.until > 0 {
                ReportCell::Time(setting.until)
            } else {
                (setting.value != setting.value_at_start).then_some("restart").into()
            };
            vec![
                member.name.as_str().into(),
                setting.name.into(),
                setting.value.into(),
                setting.value_at_start.into(),
                expiry,
            ]
        };

        match member.change_settings(request.clone()).await {
            Ok(settings) => rows.extend(settings.into_iter().map(to_row)),
            Err(status) => {
                failures.push(sanitize_line(&format!("{}: {}", member.name, status.message())))
            }
        }
    }

    if !rows.is_empty() {
        let table =
            ReportTable { columns: &["member", "setting", "value", "at start", "until"], rows };
        super::print_report(session, &DiagnosticReport { table, ..DiagnosticReport::default() });
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(EtcdctlError::general(failures.join("\n       ")))
    }
}

fn build_request(args: &SettingsCommand) -> Result<ChangeSettingsRequest, EtcdctlError> {
    let parse_setting = |pair: &String| match pair.split_once('=') {
        Some((name, value)) => {
            Ok(Setting { name: name.to_owned(), value: value.to_owned(), ..Setting::default() })
        }
        None => Err(EtcdctlError::bad_args(format!("{pair:?} is not in the form NAME=VALUE"))),
    };

    Ok(match args {
        SettingsCommand::List => ChangeSettingsRequest::default(),
        SettingsCommand::Set { pairs, duration } => ChangeSettingsRequest {
            set: pairs.iter().map(parse_setting).collect::<Result<_, _>>()?,
            reset: Vec::new(),
            millis: duration.map_or(0, |duration| (duration.as_millis() as u64).max(1)),
        },
        SettingsCommand::Reset { names } => {
            ChangeSettingsRequest { reset: names.clone(), ..Default::default() }
        }
    })
}
