//! `etcdctl settings`: lists and changes what all members can change while they run.

use mainstay_cli::insight::{Offline, Settings};
use mainstay_diagnostics::{Cell, Report, Span, Table, one_line};
use mainstay_proto::mainstaypb::{ChangeSettingsRequest, Setting};

use crate::error::Failure;
use crate::session::Session;

pub(super) async fn run(session: &Session, line: &Settings) -> Result<(), Failure> {
    let request = request(line)?;
    let (source, _) = super::open(session, &Offline::default()).await?;
    let mut rows = Vec::new();
    let mut failures = Vec::new();
    for member in source.state(Span::last(1, 1)).await?.members {
        let row = |it: Setting| {
            let until = if it.until > 0 {
                Cell::Time(it.until)
            } else {
                (it.value != it.value_at_start).then_some("restart").into()
            };
            vec![
                member.name.as_str().into(),
                it.name.into(),
                it.value.into(),
                it.value_at_start.into(),
                until,
            ]
        };
        match member.change_settings(request.clone()).await {
            Ok(settings) => rows.extend(settings.into_iter().map(row)),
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

fn request(line: &Settings) -> Result<ChangeSettingsRequest, Failure> {
    let setting = |pair: &String| match pair.split_once('=') {
        Some((name, value)) => {
            Ok(Setting { name: name.to_owned(), value: value.to_owned(), ..Setting::default() })
        }
        None => Err(Failure::bad_args(format!("{pair:?} is not in the form NAME=VALUE"))),
    };
    Ok(match line {
        Settings::List => ChangeSettingsRequest::default(),
        Settings::Set { pairs, duration } => ChangeSettingsRequest {
            set: pairs.iter().map(setting).collect::<Result<_, _>>()?,
            reset: Vec::new(),
            millis: duration.map_or(0, |it| (it.as_millis() as u64).max(1)),
        },
        Settings::Reset { names } => {
            ChangeSettingsRequest { reset: names.clone(), ..Default::default() }
        }
    })
}
