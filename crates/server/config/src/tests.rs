//! Tests of the flag table, transcript tests, and property tests that no input causes a panic.
//!
//! Each block of a transcript in `testdata/` starts with the contents of `conf.yaml`, if any, on
//! lines prefixed with `| `. Next comes the command, such as `$ VAR=x etcd --flag`, and then the
//! expected result: the notices, and the fields that differ from the default configuration. Run
//! with `UPDATE=1` to regenerate the results.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use proptest::prelude::*;

use super::*;
use crate::renamed_flags::{FlagReplacement, REMOVED_FLAGS, RENAMED_FLAGS};
use crate::settings::FlagValue;
use crate::table::{FlagSupport, FlagType, SECTIONS};

fn load_sources(args: &[String], env: &[(String, String)], yaml: &str) -> ConfigOutcome {
    load(&ConfigSources {
        args,
        env,
        read_file: &|path| match path {
            "conf.yaml" => Ok(yaml.to_owned()),
            _ => Err(io::Error::new(io::ErrorKind::NotFound, "no such file or directory")),
        },
        default_host: &|| Some("10.1.2.3".parse().unwrap()),
    })
}

/// Splits a line into words. Quotes (`'...'`) keep spaces within a word.
fn split_shell_words(line: &str) -> Vec<String> {
    let mut words = vec![];
    let mut word = String::new();
    let mut is_in_word = false;
    let mut is_quoted = false;

    for c in line.chars() {
        match c {
            '\'' => {
                is_quoted = !is_quoted;
                is_in_word = true;
            }
            ' ' if !is_quoted => {
                if is_in_word {
                    words.push(std::mem::take(&mut word));
                    is_in_word = false;
                }
            }
            _ => {
                word.push(c);
                is_in_word = true;
            }
        }
    }

    if is_in_word {
        words.push(word);
    }
    words
}

/// Loads the configuration for `VAR=x etcd --flag`, with `yaml` as the contents of `conf.yaml`.
fn run_command(command: &str, yaml: &str) -> ConfigOutcome {
    let words = split_shell_words(command);
    let binary_index = words.iter().position(|word| word == "etcd").expect("the command runs etcd");
    let parse_assignment = |word: &String| {
        let (name, value) = word.split_once('=').expect("NAME=value before etcd");
        (name.to_owned(), value.to_owned())
    };
    let env: Vec<_> = words[..binary_index].iter().map(parse_assignment).collect();

    load_sources(&words[binary_index + 1..], &env, yaml)
}

fn expect_config(command: &str) -> Config {
    match run_command(command, "") {
        ConfigOutcome::Run { config, .. } => *config,
        other => panic!("{command}: {other:?}"),
    }
}

/// Returns the top-level fields of a configuration, each on one line.
fn format_fields(config: &Config) -> BTreeMap<String, String> {
    let mut fields = BTreeMap::new();
    let mut current_field = String::new();
    for line in format!("{config:#?}").lines().filter(|line| line.starts_with("    ")) {
        if let Some((field, value)) = line[4..].split_once(": ")
            && !line[4..].starts_with(' ')
        {
            current_field = field.to_owned();
            fields.insert(current_field.clone(), value.to_owned());
        } else if let Some(value) = fields.get_mut(&current_field) {
            value.push(' ');
            value.push_str(line.trim());
        }
    }

    fields.into_iter().map(|(name, value)| (name, value.trim_end_matches(',').to_owned())).collect()
}

/// Runs `command`, and formats the result as it appears in a transcript.
fn format_command_result(command: &str, yaml: &str) -> String {
    let mut output = String::new();
    let (notices, summary) = match run_command(command, yaml) {
        ConfigOutcome::Print { code, stdout, stderr } => {
            let strip_usage = |text: &str| {
                text.lines()
                    .take_while(|line| !line.starts_with("Usage"))
                    .collect::<Vec<_>>()
                    .join(" / ")
            };
            (
                vec![],
                format!(
                    "exit {code} stdout={:?} stderr={:?}\n",
                    strip_usage(&stdout),
                    strip_usage(&stderr)
                ),
            )
        }
        ConfigOutcome::Refused { error: invalid, notices } => {
            (notices, format!("refused: {invalid}\n"))
        }
        ConfigOutcome::Run { config, notices } => {
            let default_fields = format_fields(&expect_config("etcd"));
            let changed_fields = format_fields(&config)
                .into_iter()
                .filter(|(name, value)| default_fields.get(name) != Some(value));
            let lines = changed_fields
                .map(|(name, value)| format!("  {name}: {value}\n"))
                .collect::<String>();
            (notices, format!("run\n{lines}"))
        }
    };

    for notice in &notices {
        let _ = writeln!(output, "{notice:?}");
    }
    output + &summary
}

fn assert_golden_file(path: &Path, actual: &str) {
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(path, actual).unwrap();
    }

    let expected = std::fs::read_to_string(path).unwrap_or_default();
    let first_difference = expected.lines().zip(actual.lines()).find(|(a, b)| a != b);
    assert!(
        expected == actual,
        "{} is out of date (run with UPDATE=1 to regenerate it): {first_difference:?}",
        path.display()
    );
}

fn replay_transcript(path: &Path) {
    let transcript = std::fs::read_to_string(path).unwrap();
    let mut output = String::new();
    let mut yaml = String::new();

    let mut lines = transcript.lines().peekable();
    while let Some(line) = lines.next() {
        output.push_str(line);
        output.push('\n');
        if let Some(yaml_line) = line.strip_prefix("| ") {
            yaml.push_str(yaml_line);
            yaml.push('\n');
        } else if let Some(command) = line.strip_prefix("$ ") {
            // Skip the recorded result, which extends to the next blank line.
            while lines.peek().is_some_and(|line| !line.is_empty()) {
                lines.next();
            }
            output.push_str(&format_command_result(command, &yaml));
            yaml.clear();
        }
    }

    assert_golden_file(path, &output);
}

fn crate_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

#[test]
fn config_loading_matches_transcripts() {
    let mut paths: Vec<_> = std::fs::read_dir(crate_path("testdata"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.sort();
    assert!(paths.len() >= 6, "{paths:?}");

    for path in &paths {
        replay_transcript(path);
    }
}

#[test]
fn flags_markdown_is_up_to_date() {
    assert_golden_file(&crate_path("../../../docs/reference/flags.md"), &flags_markdown());
}

#[test]
fn flag_table_has_unique_names_and_valid_defaults() {
    let mut names = std::collections::BTreeSet::new();
    for section in SECTIONS {
        for flag in section.flags {
            assert!(names.insert(flag.name), "duplicate flag {}", flag.name);
            // Panics if the default does not parse.
            settings::default_value(flag);
            let is_ignored = flag.status == FlagSupport::Ignored;
            assert_eq!(flag.help.is_empty(), is_ignored, "{}", flag.name);
        }
    }

    for flag in RENAMED_FLAGS {
        assert!(names.insert(flag.old_name), "duplicate flag {}", flag.old_name);
        if let FlagReplacement::Flag(name) = flag.replacement {
            assert!(table::find(name).is_some(), "{name}");
        }
    }
    assert!(REMOVED_FLAGS.iter().all(|flag| names.insert(flag.name)));
}

#[test]
fn feature_gate_names_are_unique_and_round_trip() {
    assert_eq!(
        FeatureGate::all().map(FeatureGate::name).collect::<std::collections::BTreeSet<_>>().len(),
        10
    );
    for gate in FeatureGate::all() {
        assert_eq!(FeatureGate::from_name(gate.name()), Some(gate));
    }
}

/// Returns a value that differs from the flag's default.
fn non_default_value(flag: &table::FlagSpec) -> &'static str {
    match flag.kind {
        FlagType::Bool => unreachable!("the caller negates booleans"),
        FlagType::Text | FlagType::List | FlagType::Set => "other",
        FlagType::Urls | FlagType::Origins => "http://127.0.0.1:9",
        FlagType::Uint | FlagType::Uint32 | FlagType::Int => "7",
        FlagType::Duration => "7s",
        FlagType::Choice(choices) => {
            choices.iter().find(|choice| **choice != flag.default).unwrap()
        }
        FlagType::Gates => "AllAlpha=true",
    }
}

#[test]
fn unsupported_flags_warn_and_unneeded_flags_do_not() {
    for flag in table::all_flags() {
        let value = match settings::default_value(flag) {
            FlagValue::Bool(is_enabled) => (!is_enabled).to_string(),
            _ => non_default_value(flag).to_owned(),
        };
        let outcome = run_command(&format!("etcd --{}={value}", flag.name), "");
        let expects_warning = match flag.status {
            FlagSupport::Unsupported => true,
            FlagSupport::NotNeeded(_) => false,
            FlagSupport::Works | FlagSupport::Ignored => continue,
        };

        let ConfigOutcome::Run { notices, .. } = outcome else {
            panic!("{}: {outcome:?}", flag.name)
        };
        let has_warning =
            notices.iter().any(|notice| format!("{notice:?}").contains("has no effect"));
        assert_eq!(has_warning, expects_warning, "{}: {notices:?}", flag.name);
    }
}

/// For each implemented flag, a non-default value must change the configuration or be rejected.
#[test]
fn every_supported_flag_affects_config() {
    // These flags control loading, are only validated, or depend on another flag.
    let exempt_flags = ["config-file", "version", "logger", "log-rotation-config-json"];
    let supported_flags = table::all_flags().filter(|flag| flag.status == FlagSupport::Works);
    for flag in supported_flags.filter(|flag| !exempt_flags.contains(&flag.name)) {
        let value = match (flag.name, settings::default_value(flag)) {
            (_, FlagValue::Bool(is_enabled)) => (!is_enabled).to_string(),
            ("metrics", _) => "extensive".to_owned(),
            ("v2-deprecation", _) => "write-only-drop-data".to_owned(),
            _ => non_default_value(flag).to_owned(),
        };

        let needs_tracing = flag.name.starts_with("distributed-tracing-");
        let command = format!("etcd --name=default --enable-distributed-tracing={needs_tracing}");
        let base_config = expect_config(&command);
        match run_command(&format!("{command} --{}={value}", flag.name), "") {
            ConfigOutcome::Run { config, .. } => {
                assert_ne!(*config, base_config, "{}={value}", flag.name)
            }
            ConfigOutcome::Refused { .. } => {}
            other => panic!("{}: {other:?}", flag.name),
        }
    }
}

#[test]
fn greeting_is_short_and_shows_data_dir_and_example() {
    let message = greeting(&expect_config("etcd"), true);
    assert!(message.lines().count() < 15 && message.contains("default.etcd"), "{message}");
    assert!(message.contains("etcdctl put greeting hello"), "{message}");
}

/// Generates arguments that are often valid.
fn argument_strategy() -> impl Strategy<Value = String> {
    let names: Vec<String> = table::all_flags()
        .map(|flag| flag.name.to_owned())
        .chain(RENAMED_FLAGS.iter().map(|flag| flag.old_name.to_owned()))
        .collect();
    let value = prop_oneof![
        any::<String>(),
        Just(String::new()),
        "[0-9a-z_.-]{0,6}",
        "-?[0-9]{1,20}(ns|ms|h)?",
        r"(http|unix|https)://[\[\]a-z0-9.:/]{0,12}(,[a-z:/0-9]{0,8})?",
        "[A-Za-z]{0,9}=(true|x)?",
    ];

    prop_oneof![
        4 => (prop::sample::select(names), value)
            .prop_map(|(name, value)| format!("--{name}={value}")),
        1 => any::<String>(),
        1 => "-{0,3}[a-z=-]{0,6}",
    ]
}

proptest! {
    #[test]
    fn arbitrary_arguments_do_not_panic(args in prop::collection::vec(argument_strategy(), 0..6)) {
        if let ConfigOutcome::Run { config, .. } = load_sources(&args, &[], "") {
            let _ = greeting(&config, true);
        }
    }

    #[test]
    fn arbitrary_env_vars_do_not_panic(args in prop::collection::vec(argument_strategy(), 0..4)) {
        let env: Vec<_> = args
            .iter()
            .filter_map(|arg| arg.strip_prefix("--")?.split_once('='))
            .map(|(name, value)| (table::env_var_name(name), value.to_owned()))
            .collect();
        load_sources(&[], &env, "");
    }

    #[test]
    fn config_file_keeps_spelling_of_unquoted_numbers(
        token in "[-+]?[0-9][0-9_]{0,45}|0x[0-9a-f]{1,40}|[0-9]{1,3}[.e][0-9]{1,6}|tRue",
        earlier_lines in "(# é\n)?(x: '1'#é\n)?(y: \\[1e999, 1e999\\]\n)?",
        comment in " {0,2}| # é",
    ) {
        let yaml = format!("{earlier_lines}initial-cluster-token: &a {token}{comment}\nname: *a\n");
        let settings = file::parse_config_file(&yaml, &mut Vec::new())?.to_texts();
        prop_assert_eq!([&settings["initial-cluster-token"], &settings["name"]], [&token; 2]);
    }

    #[test]
    fn arbitrary_config_file_does_not_panic(
        args in prop::collection::vec(argument_strategy(), 0..5),
        noise in any::<String>(),
    ) {
        let entries = args.iter().filter_map(|arg| arg.strip_prefix("--")?.split_once('='));
        let mut yaml = String::new();
        for (name, value) in entries {
            let _ = writeln!(yaml, "{name}: {value}");
        }
        let args = ["--config-file=conf.yaml".to_owned()];
        load_sources(&args, &[], &yaml);
        load_sources(&args, &[], &(yaml + &noise));
    }
}

// The next four tests cover unusual values, which must mean the same as in etcd 3.5.

#[test]
fn max_concurrent_streams_zero_means_unlimited() {
    assert_eq!(expect_config("etcd --max-concurrent-streams=0").max_concurrent_streams, u32::MAX);
}

#[test]
fn unix_listen_url_without_double_slash_is_normalized() {
    let urls = expect_config("etcd --listen-metrics-urls=unix:/run/etcd.sock").listen_metrics_urls;
    assert_eq!(urls[0].as_str(), "unix:///run/etcd.sock");
}

#[test]
fn log_outputs_accepts_file_url() {
    let log_config = expect_config("etcd --log-outputs=file:///var/log/etcd.log").log;
    assert_eq!(log_config.outputs, [LogOutput::File("/var/log/etcd.log".into())]);
}

#[test]
fn auto_compaction_retention_without_mode_is_ignored_with_warning() {
    let command = "etcd --auto-compaction-mode= --auto-compaction-retention=1";
    assert_eq!(expect_config(command).compaction.auto, AutoCompactionConfig::Off);
    assert!(
        format_command_result(command, "").contains("--auto-compaction-retention=1 has no effect")
    );
}

#[test]
fn v2_proxy_mode_is_rejected_in_env_and_config_file() {
    let file_command = "etcd --config-file=conf.yaml";
    for (command, yaml) in [
        ("ETCD_PROXY=on etcd", ""),
        (file_command, "proxy: 'readonly'"),
        (file_command, "proxy: on"),
    ] {
        assert!(
            matches!(run_command(command, yaml), ConfigOutcome::Refused { .. }),
            "{command} {yaml}"
        );
    }
}
