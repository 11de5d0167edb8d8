//! Tests each source with examples, and each parser with random text.

mod pods;
mod systemd_as_judge;
mod units;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use mainstay_types::SplitMix64;

use crate::command::follow_command;
use crate::{LoadError, MemberInvocation};

/// Writes the files to a directory, for which `/DIR` in them stands, and reads the first one.
fn read_files(files: &[(&str, &str)]) -> Result<MemberInvocation> {
    let directory = tempfile::tempdir()?;
    for (name, text) in files {
        let path = directory.path().join(name);
        fs::create_dir_all(path.with_file_name(""))?;
        fs::write(path, text.replace("/DIR", &directory.path().to_string_lossy()))?;
    }
    MemberInvocation::from_file(&directory.path().join(files[0].0))
}

fn read_text(text: &str) -> Result<MemberInvocation> {
    read_files(&[("file", text)])
}

/// Returns the variables and then the arguments, separated by bars.
fn describe(invocation: &MemberInvocation) -> String {
    assert_eq!(invocation.unknown, []);
    let variables = invocation.env.iter().map(|(name, value)| format!("{name}={value}"));
    Vec::from_iter(variables.chain(invocation.args.clone())).join("|")
}

/// Asserts that there are no settings, because of an error or something unknown that has `cause`.
#[track_caller]
fn assert_not_followed(result: Result<MemberInvocation>, cause: &str) {
    let message = match result.map(|invocation| invocation.load(&mut Vec::new())) {
        Err(error) => format!("{error:#}"),
        Ok(Err(LoadError::Unknown(message))) => message,
        Ok(result) => panic!("{cause}: {result:?}"),
    };
    assert!(message.contains(cause), "{cause}: {message}");
}

/// Concatenates up to `count_max` random pieces.
fn generate_text(random: &mut SplitMix64, pieces: &[&str], count_max: usize) -> String {
    let count = random.index(count_max + 1);
    (0..count).map(|_| pieces[random.index(pieces.len())]).collect()
}

/// Returns arguments that have every character with a meaning in one of the formats.
fn generate_args(random: &mut SplitMix64) -> Vec<String> {
    let pieces = [
        "a", "é", " ", "\t", "\n", "'", "\"", "\\", "$", "$A", "${A}", "$(A)", "%", "%i", "#", "=",
    ];
    (0..random.index(4)).map(|_| generate_text(random, &pieces, 5)).collect()
}

#[test]
fn environment_file_alone_gives_variables_and_flags() {
    for (text, expected) in [
        ("# ETCD_OLD=1\nETCD_NAME = \"b\"\nOTHER='x y'\n", "ETCD_NAME=b|OTHER=x y"),
        ("\u{feff}ETCD_NAME=a\r\nETCD_NAME=b\r\n", "ETCD_NAME=b"),
        ("DAEMON_ARGS=\"--name=a \\\n  --proxy=on\"", "--name=a|--proxy=on"),
        ("ETCD_OPTS='--name \"a b\"\n-proxy on'", "--name|a b|-proxy|on"),
        ("export ETCD_NAME=a ETCD_PROXY='on' # note", "ETCD_NAME=a|ETCD_PROXY=on"),
        ("ETCD_QUOTA_BACKEND_BYTES=-1", "ETCD_QUOTA_BACKEND_BYTES=-1"),
    ] {
        assert_eq!(describe(&read_text(text).unwrap()), expected);
    }
}

#[test]
fn environment_file_alone_is_unknown_if_its_meaning_depends_on_its_reader() {
    for (text, cause) in [
        ("ETCD_NAME=a\n\netcd --proxy=on", "line 3: this is not an assignment"),
        ("ETCD_NAME=$(hostname)", "line 1: a shell would expand"),
        ("ETCD_A=\"1\n2\"\nETCD_NAME='a\nETCD_PROXY=on", "line 3: a quote is not closed"),
        ("# ETCD_OPTS=\\\nETCD_PROXY=on", "line 2: systemd 253"),
        ("ETCD_NAME=a\nOPTIONS=--proxy=on", "OPTIONS: it has flags"),
        ("ETCD_NAME='--name a'", "ETCD_NAME: it has flags"),
    ] {
        assert_not_followed(read_text(text), cause);
    }
}

#[test]
fn other_files_are_refused() {
    for (text, cause) in [
        ("kind: ClusterConfiguration", "no container"),
        ("{name: a, services: {}}", "this is not an etcd"),
        ("a: b", "this is not an etcd"),
        ("A=b", "no setting of etcd"),
        ("# ETCD_NAME=a", "no setting of etcd"),
        ("kind: Pod\nspec: \"\n  ETCD_NAME=a\n", "not valid as YAML: line"),
    ] {
        assert_not_followed(read_text(text), cause);
    }
}

#[test]
fn only_configuration_file_may_be_in_utf_16() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let read_utf16 = |text: &str| {
        let text = format!("\u{feff}{text}");
        fs::write(&file, Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
        MemberInvocation::from_file(file.path())
    };

    for text in ["ETCD_NAME=a", "[Service]\nExecStart=etcd", "kind: Pod"] {
        assert_not_followed(read_utf16(text), "UTF-8");
    }
    assert_eq!(read_utf16("name: a").unwrap().load(&mut Vec::new()).unwrap().config.name, "a");
}

#[test]
fn configuration_file_is_loaded_by_parser_of_member() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("etcd.yaml");
    fs::write(&path, "name: a\ndata-dir: /d\n---\n").unwrap();

    let invocation = MemberInvocation::from_file(&path).unwrap();
    let config = invocation.load(&mut Vec::new()).unwrap().config;
    assert_eq!((config.name.as_str(), config.data_dir.as_path()), ("a", Path::new("/d")));

    fs::remove_file(&path).unwrap();
    assert_not_followed(Ok(invocation), "cannot read");
}

#[test]
fn rejected_flags_are_removed_with_their_values() {
    let args = "--new 1 --name a --quota-backend-bytes -1 --snapshot-count=many".split(' ');
    let mut invocation =
        MemberInvocation { args: args.map(str::to_owned).collect(), ..Default::default() };

    let rejected_flags = invocation.remove_rejected_flags().into_iter().map(|flag| flag.subject);
    assert_eq!(Vec::from_iter(rejected_flags), ["--new", "--snapshot-count"]);
    assert_eq!(describe(&invocation), "--name|a|--quota-backend-bytes|-1");
}

#[test]
fn invocation_that_release_0_3_saved_is_read() {
    let json = r#"{"binary":null,"args":["-name=a"],"env":[],"working_dir":"/w","mounts":null}"#;
    let invocation: MemberInvocation = serde_json::from_str(json).unwrap();
    assert_eq!(invocation.resolve(Path::new("d")).unwrap(), Path::new("/w/d"));
}

#[test]
fn script_that_is_followed_gives_arguments_that_bash_gives() {
    let directory = tempfile::tempdir().unwrap();
    symlink("/usr/bin/printf", directory.path().join("etcd")).unwrap();
    let search_path = format!("{}:/usr/bin:/bin", directory.path().display());

    let starts = ["", "exec ", "set -e\n", "# it's\nexport A=b\n", "A=b nice -n 1 ", "env A=b "];
    let pieces =
        ["a", "--b=c", " ", " ", "\t", "'", "\"", "\\", " \\\n", "\n", "#", "=", "!", "$A", ";"];
    let mut random = SplitMix64::new(1);
    let mut followed_count = 0;
    for _ in 0..600 {
        let start = starts[random.index(starts.len())];
        let script =
            format!(r"{start}etcd '%s\0' first {}", generate_text(&mut random, &pieces, 8));
        let command = ["bash", "-c", &script].map(str::to_owned);
        let Ok(args) = follow_command(&command, "etcd", &mut BTreeMap::new()) else { continue };

        let mut bash = Command::new("bash");
        let output = bash.args(&command[1..]).env("PATH", &search_path).output().unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        assert_eq!(args[1..], Vec::from_iter(stdout.split_terminator('\0')), "{script:?}");
        followed_count += 1;
    }
    assert!(followed_count > 100, "{followed_count}");
}
