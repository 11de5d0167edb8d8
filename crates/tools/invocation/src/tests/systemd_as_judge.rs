//! Gives random files to systemd's own parsers, through two tools that start no service.

use super::*;
use crate::systemd::{environment_file, words};

/// Prints the variables of the files in `environment.d`, which have the syntax of environment files.
const GENERATOR: &str =
    "/usr/lib/systemd/user-environment-generators/30-systemd-environment-d-generator";

/// Splits words that systemd has printed in double quotes.
fn split_printed_words(text: &str) -> Vec<String> {
    words::split_setting(&text.replace("\\`", "`").replace("\\$", "$")).unwrap()
}

#[test]
#[ignore = "needs systemd"]
fn random_environment_files_have_variables_that_systemd_finds() {
    let directory = tempfile::tempdir().unwrap();
    let files_dir = directory.path().join("environment.d");
    fs::create_dir(&files_dir).unwrap();

    // The generator also expands `$`, which is not done in the environment file of a unit.
    let pieces = [
        "\nNAME=",
        "\nNAME = ",
        "NAME",
        "=",
        "a",
        "é",
        " ",
        "\t",
        "\n",
        "\r\n",
        "'",
        "\"",
        "\\",
        "\\\n",
        "#",
        ";",
        "`",
        "export ",
    ];
    let mut random = SplitMix64::new(1);
    let mut expected = BTreeMap::new();
    for number in 0..3000 {
        let text = generate_text(&mut random, &pieces, 14);
        let parts = text.split_inclusive("NAME").enumerate();
        let text = String::from_iter(
            parts.map(|(index, part)| part.replace("NAME", &format!("V_{number}_{index}"))),
        );
        let entries = environment_file::parse(&text);
        if entries.iter().any(|entry| entry.doubt.is_some()) {
            continue;
        }

        fs::write(files_dir.join(format!("{number}.conf")), &text).unwrap();
        for entry in entries {
            if let Some(value) = entry.value
                && entry.name.starts_with("V_")
                && crate::command::is_variable_name(entry.name)
            {
                expected.insert(entry.name.to_owned(), (value, text.clone()));
            }
        }
    }
    assert!(expected.len() > 500, "{}", expected.len());

    let mut generator = Command::new(GENERATOR);
    let output = generator.env_clear().env("XDG_CONFIG_HOME", directory.path()).output().unwrap();
    for line in String::from_utf8(output.stdout).unwrap().lines() {
        let Some((name, printed_value)) = line.split_once('=').filter(|_| line.starts_with("V_"))
        else {
            continue;
        };
        let (value, text) = expected.remove(name).unwrap_or_else(|| panic!("missed {line}"));
        assert_eq!(value, split_printed_words(printed_value).concat(), "{text:?}");
    }
    // The generator skips most empty values.
    expected.retain(|_, (value, _)| !value.is_empty());
    assert_eq!(expected, BTreeMap::new());
}

#[test]
#[ignore = "needs systemd"]
fn random_units_have_command_and_variables_that_systemd_finds() {
    let directory = tempfile::tempdir().unwrap();
    let pieces = [
        "\nEnvironment=",
        "\n Environment = A=",
        " B=",
        "\n[Install]\n",
        "\n[Service]\n",
        "a",
        "é",
        " ",
        " ",
        "\t",
        "\n",
        "\r\n",
        "'",
        "\"",
        "' '",
        "\"\"",
        "\\",
        "\\\\",
        "\\\n",
        "\\\r\n",
        "#",
        ";",
        "\\s",
        "\\x41",
        "\\101",
        "\\u00e9",
        "%%",
        "%p",
        "$A",
    ];
    let mut random = SplitMix64::new(1);
    let mut units = BTreeMap::new();
    for number in 0..1500 {
        // With `:`, the arguments stay as they are printed.
        let text = generate_text(&mut random, &pieces, 10);
        let text = format!("[Service]\nExecStart=:/bin/etcd {text}");
        let name = format!("judged{number}.service");
        let path = directory.path().join(&name);
        fs::write(&path, &text).unwrap();
        if let Ok(invocation) = MemberInvocation::from_file(&path) {
            units.insert(name, (invocation, text));
        }
    }
    assert!(units.len() > 500, "{}", units.len());

    let mut verify = Command::new("systemd-analyze");
    verify.args(["verify", "--man=no"]).args(units.keys().map(|name| directory.path().join(name)));
    let output = verify.env("SYSTEMD_LOG_LEVEL", "debug").output().unwrap();
    for dump in String::from_utf8(output.stdout).unwrap().split("-> Unit ").skip(1) {
        let name = dump.split(':').next().unwrap();
        let Some((invocation, text)) = units.remove(name) else { continue };
        let values = |key| dump.lines().filter_map(move |line| line.trim_start().strip_prefix(key));

        let command = split_printed_words(values("Command Line: ").next().unwrap());
        assert_eq!(invocation.args, command[1..], "{text:?}");

        let variables = values("Environment: ").filter_map(|line| line.split_once('='));
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(BTreeMap::from_iter(invocation.env), variables.collect(), "{text:?}");
    }
    assert!(units.is_empty(), "systemd has refused {units:?}");
}
