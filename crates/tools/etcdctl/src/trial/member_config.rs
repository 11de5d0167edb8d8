//! Reads the settings of a member from a pod manifest, a systemd unit, an environment file or etcd's
//! configuration file.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_config::table::{self, Flag};
use serde_json::Value;

use crate::kubeadm::{items, path_on_host};

/// What a member is started with.
#[derive(Debug, Default, PartialEq)]
pub(super) struct MemberConfig {
    /// Each flag with the words that follow it.
    pub(super) flags: Vec<Vec<String>>,
    pub(super) env: Vec<(String, String)>,
    /// Variables, or sources of variables, whose values only the cluster knows.
    pub(super) unresolved: Vec<String>,
    /// The member's working directory, if the file determines it.
    working_dir: Option<PathBuf>,
    /// The pod whose paths these settings have, or null.
    spec: Value,
}

impl MemberConfig {
    pub(super) fn read(path: &Path) -> Result<MemberConfig> {
        let text = fs::read_to_string(path)?;
        let mut config = MemberConfig::default();
        let yaml: Value = serde_saphyr::from_str(&text).unwrap_or_default();
        if text.lines().any(|line| line.trim() == "[Service]") {
            config.read_unit(&with_drop_ins(path, text)?)?;
        } else if yaml["kind"].is_string() {
            let spec = &yaml["spec"];
            config.read_pod(spec.pointer("/template/spec").unwrap_or(spec))?;
        } else if text.lines().any(|line| {
            assignment(line).is_some_and(|it| it.0.starts_with("ETCD_") || it.0 == "DAEMON_ARGS")
        }) {
            config.env = text.lines().filter_map(assignment).collect();
            // Debian's unit passes this variable as flags.
            let flags = config.env.iter().filter(|it| it.0 == "DAEMON_ARGS");
            config.read_command(flags.filter_map(|it| shlex::split(&it.1)).flatten().collect())?;
        } else {
            let is_known = |flag: &Flag| flag.yaml.is_some_and(|key| !yaml[key].is_null());
            // A Compose file may have a name too.
            let is_etcds = table::all().any(is_known) && yaml["services"].is_null();
            ensure!(
                is_etcds,
                "this is not an etcd pod manifest, systemd unit, environment file or \
                 configuration file"
            );
            let path = std::path::absolute(path)?;
            config.flags.push(vec![format!("--config-file={}", path.display())]);
        }
        Ok(config)
    }

    /// Returns where this host has a file or directory that the settings name.
    ///
    /// # Errors
    /// The location is unknown, or this process cannot open it.
    pub(super) fn locate(&self, path: &Path) -> Result<PathBuf> {
        let path = self.working_dir.clone().unwrap_or_default().join(path);
        ensure!(
            path.is_absolute(),
            "{} is relative to an unknown working directory. Pass the member's systemd unit to \
             --config, or a copy of its settings with absolute paths",
            path.display()
        );

        let path = path_on_host(&self.spec, &path);
        if let Err(error) = fs::File::open(&path) {
            bail!(
                "cannot open {}: {error}. Run the trial on the member's host, as root or as the \
                 member's user",
                path.display()
            );
        }
        Ok(path)
    }

    fn read_pod(&mut self, spec: &Value) -> Result<()> {
        let container = &spec["containers"][0];
        ensure!(container.is_object(), "it has no container: specify the pod manifest of a member");
        for variable in items(&container["env"]) {
            let name = variable["name"].as_str().unwrap_or_default();
            // The kubelet fills some in, mostly with a name or an address.
            let value = self.expand(variable["value"].as_str().unwrap_or("127.0.0.1"), "$(", ")");
            let is_unknown = variable["valueFrom"].is_object()
                && name.starts_with("ETCD_")
                && name != "ETCD_NAME";
            let source = &variable["valueFrom"];
            let is_stored =
                source["secretKeyRef"].is_object() || source["configMapKeyRef"].is_object();
            if is_unknown || (is_stored && container.to_string().contains(&format!("$({name})"))) {
                self.unresolved.push(name.to_owned());
            }
            self.env.extend((!is_unknown).then(|| (name.to_owned(), value)));
        }
        let words = items(&container["command"]).chain(items(&container["args"]));
        let words = words.map(|word| self.expand(word.as_str().unwrap_or_default(), "$(", ")"));
        self.read_command(words.collect())?;
        if items(&container["envFrom"]).next().is_some() {
            self.unresolved.push("envFrom".to_owned());
        }
        self.working_dir = container["workingDir"].as_str().map(PathBuf::from);
        self.spec = spec.clone();
        Ok(())
    }

    fn read_unit(&mut self, text: &str) -> Result<()> {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let lines: Vec<&str> =
            text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])).collect();
        let text = lines.join("\n").replace("\\\n", " ").replace("%H", &host).replace("%m", &host);
        let values =
            |key: &'static str| text.lines().filter_map(move |line| line.trim().strip_prefix(key));
        let working_dir = values("WorkingDirectory=").next_back().unwrap_or("/");
        self.working_dir = Some(working_dir.trim_start_matches('-').into());
        let mut env: Vec<String> =
            values("Environment=").filter_map(shlex::split).flatten().collect();
        for file in values("EnvironmentFile=") {
            match fs::read_to_string(file.trim_start_matches('-').replace("%p", "etcd")) {
                Err(error)
                    if file.starts_with('-') && error.kind() == std::io::ErrorKind::NotFound => {}
                text => env.extend(text.with_context(|| file.to_owned())?.lines().map(Into::into)),
            }
        }
        // The last value of a variable counts.
        let env: std::collections::BTreeMap<_, _> =
            env.iter().filter_map(|it| assignment(it)).collect();
        self.env = env.into_iter().collect();
        let command =
            values("ExecStart=").next_back().and_then(shlex::split).context("no ExecStart")?;
        let words = command.iter().flat_map(|word| {
            match word.strip_prefix('$').filter(|it| !it.starts_with('{')) {
                Some(name) => self
                    .env
                    .iter()
                    .filter(|it| it.0 == name)
                    .filter_map(|it| shlex::split(&it.1))
                    .flatten()
                    .collect(),
                None => vec![self.expand(word, "${", "}")],
            }
        });
        self.read_command(words.collect())
    }

    fn expand(&self, text: &str, open: &str, close: &str) -> String {
        let replace = |text: String, (name, value): &(String, String)| {
            text.replace(&format!("{open}{name}{close}"), value)
        };
        self.env.iter().fold(text.to_owned(), replace)
    }

    /// Takes the words behind the program `etcd`, which may follow another one such as `nice`.
    fn read_command(&mut self, words: Vec<String>) -> Result<()> {
        let is_etcd = |word: &String| word.rsplit('/').next() == Some("etcd");
        let is_engine =
            |word: &String| ["docker", "podman", "nerdctl"].iter().any(|it| word.ends_with(it));
        let first = match words.first().is_none_or(|word| word.starts_with("--")) {
            // The image names the program.
            true => Some(0),
            false if is_engine(&words[0]) => None,
            false => words.iter().position(is_etcd).map(|at| at + 1),
        };
        let Some(first) = first else {
            bail!(
                "etcd is started by a script or a container engine: specify a file with its \
                 ETCD_ variables instead"
            );
        };
        for word in words.into_iter().skip(first) {
            match self.flags.last_mut() {
                Some(flag) if !word.starts_with('-') || word.parse::<i64>().is_ok() => {
                    flag.push(word)
                }
                _ => self.flags.push(vec![word]),
            }
        }
        Ok(())
    }
}

/// Appends the files that `systemctl edit` makes for a unit.
fn with_drop_ins(unit: &Path, mut text: String) -> Result<String> {
    let name = format!("{}.d", unit.file_name().unwrap_or_default().display());
    let overrides =
        ["/run/systemd/system", "/etc/systemd/system"].map(|dir| Path::new(dir).join(&name));
    let mut files = std::collections::BTreeMap::new();
    for directory in [unit.with_file_name(&name)].into_iter().chain(overrides) {
        let entries = match fs::read_dir(&directory) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            result => result.with_context(|| directory.display().to_string())?,
        };
        for entry in entries {
            let entry = entry?;
            files.insert(entry.file_name(), entry.path());
        }
    }

    for path in files.values().filter(|path| path.extension() == Some("conf".as_ref())) {
        text.push('\n');
        text += &fs::read_to_string(path).with_context(|| path.display().to_string())?;
    }
    Ok(text)
}

/// Parses `NAME=value`, whose value may be in quotes.
fn assignment(line: &str) -> Option<(String, String)> {
    let (name, value) = line.trim().trim_start_matches("export ").split_once('=')?;
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let unquoted =
        ['"', '\''].iter().find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote));
    is_name.then(|| (name.to_owned(), unquoted.unwrap_or(value).to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_file_gives_flags_and_variables() {
        let directory = tempfile::tempdir().expect("a directory");
        let read = |name: &str, text: &str| {
            fs::write(directory.path().join(name), text).expect("a file");
            let config = MemberConfig::read(&directory.path().join(name)).expect(name);
            let env: Vec<String> =
                config.env.iter().map(|it| format!("{}={}", it.0, it.1)).collect();
            (
                config.flags.iter().map(|flag| flag.join(" ")).collect::<Vec<_>>().join("|"),
                env.join("|"),
            )
        };
        let env = "# ETCD_OLD=1\nETCD_NAME=\"b\"\nMORE='--x 1 --y'\n";
        assert_eq!(read("env", env), (String::new(), "ETCD_NAME=b|MORE=--x 1 --y".to_owned()));
        let unit = format!(
            "[Service]\nEnvironment=ETCD_NAME=a \"DIR=/d e\"\nEnvironmentFile={}/env\nEnvironmentFile=-/nowhere\n\
             ExecStart=/usr/bin/nice /opt/etcd \\\n# --old \\\n  --data-dir=${{DIR}} $MORE $NONE\n",
            directory.path().display()
        );
        let wanted = (
            "--data-dir=/d e|--x 1|--y".to_owned(),
            "DIR=/d e|ETCD_NAME=b|MORE=--x 1 --y".to_owned(),
        );
        assert_eq!(read("trial.service", &unit), wanted);
        let pod = "{kind: Pod, spec: {containers: [{command: [etcd, --name, $(N)], env: [{name: N, value: a}]}]}}";
        assert_eq!(
            read("pod.yaml", &pod.replace(": N,", ": 'N',")),
            ("--name a".to_owned(), "N=a".to_owned())
        );
        assert!(
            read("etcd.yaml", "name: a\ninitial-cluster: a=http://a:2380\n")
                .0
                .starts_with("--config-file=")
        );
        assert_eq!(read("default", "DAEMON_ARGS='--a=1'\n").0, "--a=1");
        for other in [
            "kind: ClusterConfiguration",
            "{name: a, services: {}}",
            "a: b",
            "[Service]\nExecStart=/bin/docker run --name etcd image",
        ] {
            fs::write(directory.path().join("other"), other).expect("a file");
            MemberConfig::read(&directory.path().join("other")).expect_err(other);
        }
    }
}
