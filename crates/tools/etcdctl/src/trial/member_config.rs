//! Reads the settings of a member from a pod manifest, a systemd unit, an environment file or an
//! etcd configuration file.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_config::table::{self, FlagSpec};
use serde_json::Value;

use crate::kubeadm::{array_items, path_on_host};

const UNIT_ADVICE: &str = "Pass a copy of the unit with literal values, or its environment file";

/// The flags and environment with which a member is started.
#[derive(Debug, Default, PartialEq)]
pub(super) struct MemberConfig {
    /// One entry per flag: the flag itself, followed by any separate value arguments.
    pub(super) flags: Vec<Vec<String>>,
    pub(super) env: Vec<(String, String)>,
    /// Variables and variable sources whose values only Kubernetes can resolve.
    pub(super) unresolved: Vec<String>,
    /// The member's working directory, if the file determines it.
    working_dir: Option<PathBuf>,
    /// The pod spec that maps container paths to host paths, or null outside a pod.
    pod_spec: Value,
}

impl MemberConfig {
    /// Reads the file at `path`, detecting its format from the contents.
    pub(super) fn read(path: &Path) -> Result<MemberConfig> {
        let text = fs::read_to_string(path)?;
        let mut config = MemberConfig::default();
        let yaml: Value = serde_saphyr::from_str(&text).unwrap_or_default();
        let sets_etcd_variable = |line: &str| {
            parse_assignment(line)
                .is_some_and(|(name, _)| name.starts_with("ETCD_") || name == "DAEMON_ARGS")
        };

        if text.lines().any(|line| line.trim() == "[Service]") {
            config.read_systemd_unit(path, &append_drop_ins(path, text)?)?;
        } else if yaml["kind"].is_string() {
            let spec = &yaml["spec"];
            config.read_pod(spec.pointer("/template/spec").unwrap_or(spec))?;
        } else if text.lines().any(sets_etcd_variable) {
            config.env = text.lines().filter_map(parse_assignment).collect();
            // Debian's systemd unit passes the contents of `DAEMON_ARGS` to etcd as flags.
            config.read_command(config.split_variable("DAEMON_ARGS"))?;
        } else {
            let is_set_in_yaml =
                |flag: &FlagSpec| flag.yaml_path.is_some_and(|key| !yaml[key].is_null());
            // A Docker Compose file can also have a top-level `name`, so rule it out.
            let is_etcd_config =
                table::all_flags().any(is_set_in_yaml) && yaml["services"].is_null();
            ensure!(
                is_etcd_config,
                "this is not an etcd pod manifest, systemd unit, environment file or \
                 configuration file"
            );
            let path = std::path::absolute(path)?;
            config.flags.push(vec![format!("--config-file={}", path.display())]);
        }
        Ok(config)
    }

    /// Resolves a path from the member's settings to the corresponding path on this host.
    ///
    /// # Errors
    /// Fails if the path is relative to an unknown directory, or cannot be opened.
    pub(super) fn resolve_host_path(&self, path: &Path) -> Result<PathBuf> {
        let path = self.working_dir.clone().unwrap_or_default().join(path);
        ensure!(
            path.is_absolute(),
            "{} is relative to an unknown working directory. Pass the member's systemd unit to \
             --config, or a copy of its settings with absolute paths",
            path.display()
        );

        let path = path_on_host(&self.pod_spec, &path);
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

        for variable in array_items(&container["env"]) {
            let name = variable["name"].as_str().unwrap_or_default();
            // The kubelet supplies some values, usually a name or an address. Use a placeholder.
            let value =
                self.expand_variables(variable["value"].as_str().unwrap_or("127.0.0.1"), "$(", ")");
            let value_source = &variable["valueFrom"];
            let is_unresolvable =
                value_source.is_object() && name.starts_with("ETCD_") && name != "ETCD_NAME";
            let is_from_secret_or_config_map = value_source["secretKeyRef"].is_object()
                || value_source["configMapKeyRef"].is_object();

            if is_unresolvable
                || (is_from_secret_or_config_map
                    && container.to_string().contains(&format!("$({name})")))
            {
                self.unresolved.push(name.to_owned());
            }
            if !is_unresolvable {
                self.env.push((name.to_owned(), value));
            }
        }

        let args = array_items(&container["command"])
            .chain(array_items(&container["args"]))
            .map(|arg| self.expand_variables(arg.as_str().unwrap_or_default(), "$(", ")"));
        self.read_command(args.collect())?;

        if array_items(&container["envFrom"]).next().is_some() {
            self.unresolved.push("envFrom".to_owned());
        }
        self.working_dir = container["workingDir"].as_str().map(PathBuf::from);
        self.pod_spec = spec.clone();
        Ok(())
    }

    fn read_systemd_unit(&mut self, unit: &Path, text: &str) -> Result<()> {
        let lines: Vec<&str> =
            text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])).collect();
        let text = lines.join("\n").replace("\\\n", " ");
        let directive_values = |key: &str| -> Result<Vec<String>> {
            let values = text.lines().filter_map(|line| line.trim().strip_prefix(key));
            // An empty value discards the earlier ones.
            let mut values: Vec<&str> =
                values.rev().take_while(|value| !value.is_empty()).collect();
            values.reverse();
            values.into_iter().map(|value| expand_specifiers(value, unit)).collect()
        };

        let working_dir = directive_values("WorkingDirectory=")?.pop().unwrap_or("/".into());
        self.working_dir = Some(working_dir.trim_start_matches('-').into());

        let environment = directive_values("Environment=")?;
        let mut assignments: Vec<String> =
            environment.iter().filter_map(|value| shlex::split(value)).flatten().collect();
        for file in directive_values("EnvironmentFile=")? {
            ensure!(!file.contains(['*', '?', '[']), "{file} is a pattern. {UNIT_ADVICE}");
            match fs::read_to_string(file.trim_start_matches('-')) {
                Err(error)
                    if file.starts_with('-') && error.kind() == std::io::ErrorKind::NotFound => {}
                result => {
                    let contents = result.with_context(|| file.to_owned())?;
                    assignments.extend(contents.lines().map(Into::into));
                }
            }
        }

        // If a variable is assigned more than once, the last value wins.
        let env: std::collections::BTreeMap<_, _> =
            assignments.iter().filter_map(|line| parse_assignment(line)).collect();
        self.env = env.into_iter().collect();

        let command = directive_values("ExecStart=")?
            .pop()
            .and_then(|command| shlex::split(&command))
            .context("no ExecStart")?;
        // systemd splits `$NAME` into several arguments, but substitutes `${NAME}` in place.
        let args = command.iter().flat_map(|arg| {
            match arg.strip_prefix('$').filter(|name| !name.starts_with('{')) {
                Some(name) => self.split_variable(name),
                None => vec![self.expand_variables(arg, "${", "}")],
            }
        });
        self.read_command(args.collect())
    }

    /// Splits the value of an environment variable into arguments, as a shell would.
    fn split_variable(&self, variable: &str) -> Vec<String> {
        self.env
            .iter()
            .filter(|(name, _)| name == variable)
            .filter_map(|(_, value)| shlex::split(value))
            .flatten()
            .collect()
    }

    /// Replaces each variable name enclosed in `prefix` and `suffix` with the variable's value.
    fn expand_variables(&self, template: &str, prefix: &str, suffix: &str) -> String {
        let mut text = template.to_owned();
        for (name, value) in &self.env {
            text = text.replace(&format!("{prefix}{name}{suffix}"), value);
        }
        text
    }

    /// Collects the flags after the `etcd` binary, which may be run by a wrapper such as `nice`.
    fn read_command(&mut self, args: Vec<String>) -> Result<()> {
        let is_etcd = |arg: &String| arg.rsplit('/').next() == Some("etcd");
        let is_container_engine = |arg: &String| {
            ["docker", "podman", "nerdctl"].iter().any(|engine| arg.ends_with(engine))
        };

        let first_flag_index = if args.first().is_none_or(|arg| arg.starts_with("--")) {
            // The binary is named elsewhere, for example in the image's entrypoint.
            Some(0)
        } else if is_container_engine(&args[0]) {
            None
        } else {
            args.iter().position(is_etcd).map(|index| index + 1)
        };
        let Some(first_flag_index) = first_flag_index else {
            bail!(
                "etcd is started by a script or a container engine: specify a file with its \
                 ETCD_ variables instead"
            );
        };

        for arg in args.into_iter().skip(first_flag_index) {
            match self.flags.last_mut() {
                Some(flag) if !arg.starts_with('-') || arg.parse::<i64>().is_ok() => flag.push(arg),
                _ => self.flags.push(vec![arg]),
            }
        }
        Ok(())
    }
}

/// Replaces the specifiers of systemd.unit(5) that follow from the unit's file name or from this
/// host. Any other one is an error, because a guess could select another member's settings.
fn expand_specifiers(value: &str, unit: &Path) -> Result<String> {
    let file_name = unit.file_name().unwrap_or_default().to_string_lossy();
    let name = file_name.strip_suffix(".service");
    let prefix_and_instance = name.map(|name| name.split_once('@').unwrap_or((name, "")));
    // A template has no instance yet.
    let is_template = name.is_some_and(|name| name.ends_with('@'));

    let mut expanded = String::new();
    let mut characters = value.chars();
    while let Some(character) = characters.next() {
        if character != '%' {
            expanded.push(character);
            continue;
        }

        let specifier = characters.next().unwrap_or('%');
        let replacement = match specifier {
            '%' => Some("%".to_owned()),
            'H' => Some(rustix::system::uname().nodename().to_string_lossy().into_owned()),
            'm' => fs::read_to_string("/etc/machine-id").ok().map(|id| id.trim().to_owned()),
            'p' => prefix_and_instance.map(|(prefix, _)| prefix.to_owned()),
            'i' if !is_template => prefix_and_instance.map(|(_, instance)| instance.to_owned()),
            'N' if !is_template => name.map(str::to_owned),
            _ => None,
        };
        expanded +=
            &replacement.with_context(|| format!("%{specifier} is unknown here. {UNIT_ADVICE}"))?;
    }
    Ok(expanded)
}

/// Appends the unit's drop-in files, such as those created by `systemctl edit`.
fn append_drop_ins(unit: &Path, mut text: String) -> Result<String> {
    let dir_name = format!("{}.d", unit.file_name().unwrap_or_default().display());
    let override_dirs =
        ["/run/systemd/system", "/etc/systemd/system"].map(|dir| Path::new(dir).join(&dir_name));

    let mut files = std::collections::BTreeMap::new();
    for directory in [unit.with_file_name(&dir_name)].into_iter().chain(override_dirs) {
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
fn parse_assignment(line: &str) -> Option<(String, String)> {
    let (name, value) = line.trim().trim_start_matches("export ").split_once('=')?;
    let is_valid_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let unquoted_value =
        ['"', '\''].iter().find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote));
    is_valid_name.then(|| (name.to_owned(), unquoted_value.unwrap_or(value).to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENV_FILE: &str = "# ETCD_OLD=1\nETCD_NAME=\"b\"\nMORE='--x 1 --y'\n";

    fn read_config(file_name: &str, contents: &str) -> Result<MemberConfig> {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join(file_name);
        fs::write(&path, contents).expect("write the configuration");
        MemberConfig::read(&path)
    }

    fn format_flags(config: &MemberConfig) -> String {
        config.flags.iter().map(|flag| flag.join(" ")).collect::<Vec<_>>().join("|")
    }

    fn format_env(config: &MemberConfig) -> String {
        let assignments: Vec<_> =
            config.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assignments.join("|")
    }

    #[test]
    fn member_config_reads_variables_from_environment_file() {
        let config = read_config("env", ENV_FILE).unwrap();
        assert_eq!(format_flags(&config), "");
        assert_eq!(format_env(&config), "ETCD_NAME=b|MORE=--x 1 --y");
    }

    #[test]
    fn member_config_expands_variables_in_systemd_unit() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        fs::write(directory.path().join("env"), ENV_FILE).expect("write the environment file");
        let unit = format!(
            "[Service]\nEnvironment=ETCD_NAME=a \"DIR=/d e\"\n\
             EnvironmentFile={}/env\nEnvironmentFile=-/nowhere\n\
             ExecStart=/usr/bin/nice /opt/etcd \\\n# --old \\\n  --data-dir=${{DIR}} $MORE $NONE\n",
            directory.path().display()
        );

        let config = read_config("trial.service", &unit).unwrap();
        assert_eq!(format_flags(&config), "--data-dir=/d e|--x 1|--y");
        assert_eq!(format_env(&config), "DIR=/d e|ETCD_NAME=b|MORE=--x 1 --y");
    }

    #[test]
    fn member_config_takes_specifiers_from_unit_name_and_rejects_others() {
        let unit = |value| format!("[Service]\nExecStart=/usr/bin/etcd --name={value}\n");
        for (file_name, value, expected) in [
            ("etcd-events.service", "%p", "--name=etcd-events"),
            ("etcd@main.service", "%p-%i-%%", "--name=etcd-main-%"),
        ] {
            assert_eq!(format_flags(&read_config(file_name, &unit(value)).unwrap()), expected);
        }
        for (file_name, value) in [("etcd@.service", "%i"), ("copy", "%p"), ("a.service", "%S")] {
            let error = read_config(file_name, &unit(value)).unwrap_err().to_string();
            assert!(error.starts_with(&format!("{value} is unknown")), "{error}");
        }
    }

    #[test]
    fn member_config_expands_variables_in_pod_manifest() {
        let manifest = "{kind: Pod, spec: {containers: [{command: [etcd, --name, $(N)], \
                        env: [{name: 'N', value: a}]}]}}";
        let config = read_config("pod.yaml", manifest).unwrap();
        assert_eq!(format_flags(&config), "--name a");
        assert_eq!(format_env(&config), "N=a");
    }

    #[test]
    fn member_config_passes_etcd_yaml_as_config_file_flag() {
        let config =
            read_config("etcd.yaml", "name: a\ninitial-cluster: a=http://a:2380\n").unwrap();
        assert!(format_flags(&config).starts_with("--config-file="));
    }

    #[test]
    fn member_config_reads_flags_from_debian_daemon_args() {
        let config = read_config("default", "DAEMON_ARGS='--a=1'\n").unwrap();
        assert_eq!(format_flags(&config), "--a=1");
    }

    #[test]
    fn member_config_rejects_unsupported_files() {
        for contents in [
            "kind: ClusterConfiguration",
            "{name: a, services: {}}",
            "a: b",
            "[Service]\nExecStart=/bin/docker run --name etcd image",
        ] {
            read_config("other", contents).expect_err(contents);
        }
    }
}
