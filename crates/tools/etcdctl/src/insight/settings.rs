//! `etcdctl settings`: lists and changes the runtime settings of all members.

use mainstay_cli::insight::{Offline, Settings};
use mainstay_diagnostics::{Cell, Report, Span, Table, one_line};
use mainstay_proto::mainstaypb::{ChangeSettingsRequest, Setting};

use crate::error::Failure;
use crate::session::Session;

pub(super) async fn run(session: &Session, args: &Settings) -> Result<(), Failure> {
    let request = build_request(args)?;
    let (source, _) = super::open_source(session, &Offline::default()).await?;

    let mut rows = Vec::new();
    let mut failures = Vec::new();
    for member in source.state(Span::last(1, 1)).await?.members {
        let to_row = |setting: Setting| {
            let expiry = if setting.until > 0 {
                Cell::Time(setting.until)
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
                failures.push(one_line(&format!("{}: {}", member.name, status.message())))
            }
        }
    }

    if !rows.is_empty() {
        let table = Table { columns: &["member", "setting", "value", "at start", "until"], rows };
        super::print_report(session, &Report { table, ..Report::default() });
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure::error(failures.join("\n       "))) }
}

fn build_request(args: &Settings) -> Result<ChangeSettingsRequest, Failure> {
    let parse_setting = |pair: &String| match pair.split_once('=') {
        Some((name, value)) => {
            Ok(Setting { name: name.to_owned(), value: value.to_owned(), ..Setting::default() })
        }
        None => Err(Failure::bad_args(format!("{pair:?} is not in the form NAME=VALUE"))),
    };

    Ok(match args {
        Settings::List => ChangeSettingsRequest::default(),
        Settings::Set { pairs, duration } => ChangeSettingsRequest {
            set: pairs.iter().map(parse_setting).collect::<Result<_, _>>()?,
            reset: Vec::new(),
            millis: duration.map_or(0, |duration| (duration.as_millis() as u64).max(1)),
        },
        Settings::Reset { names } => {
            ChangeSettingsRequest { reset: names.clone(), ..Default::default() }
        }
    })
}
