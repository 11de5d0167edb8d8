//! Reads how the kubelet starts a container of a pod manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use mainstay_user_files::yaml::{self, null_as_empty};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::command::{file_name, follow_command};
use crate::invocation::{Mounts, resolve_path};
use crate::load::is_flag;
use crate::{MemberInvocation, Remark};

/// A pod, or the pod template of an object such as a StatefulSet.
#[derive(Debug)]
pub struct Pod {
    object: Object,
    unread: Vec<Remark>,
}

/// A container, with the variables in its command expanded.
#[derive(Debug)]
pub struct Container {
    /// The position among the pod's containers.
    pub index: usize,
    /// The name of the image.
    pub image: String,
    /// The program and all of its arguments.
    pub command: Vec<String>,
    program: String,
    env: BTreeMap<String, String>,
    working_dir: Option<PathBuf>,
    mounts: Mounts,
    unknown: Vec<Remark>,
    ignored: Vec<Remark>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Object {
    #[serde(deserialize_with = "null_as_empty")]
    spec: Spec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Spec {
    template: Option<Box<Object>>,
    #[serde(deserialize_with = "null_as_empty")]
    containers: Vec<ContainerSpec>,
    #[serde(deserialize_with = "null_as_empty")]
    volumes: Vec<Volume>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerSpec {
    name: String,
    #[serde(deserialize_with = "null_as_empty")]
    image: String,
    #[serde(deserialize_with = "null_as_empty")]
    command: Vec<Option<String>>,
    #[serde(deserialize_with = "null_as_empty")]
    args: Vec<Option<String>>,
    #[serde(deserialize_with = "null_as_empty")]
    env: Vec<Variable>,
    #[serde(deserialize_with = "null_as_empty")]
    env_from: Vec<IgnoredAny>,
    working_dir: Option<String>,
    #[serde(deserialize_with = "null_as_empty")]
    volume_mounts: Vec<VolumeMount>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Variable {
    name: String,
    value: Option<String>,
    value_from: Option<IgnoredAny>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeMount {
    name: String,
    mount_path: String,
    sub_path: Option<String>,
    sub_path_expr: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Volume {
    name: String,
    host_path: Option<HostPath>,
}

#[derive(Debug, Deserialize)]
struct HostPath {
    path: String,
}

impl Pod {
    /// Parses a manifest in YAML or JSON.
    pub fn parse(manifest: &str) -> Result<Pod> {
        let document = yaml::parse_leniently::<Object>(manifest)?;
        let mut object = document.value;
        if let Some(template) = object.spec.template {
            object = *template;
        }
        let unread = document.unread.iter().map(|text| Remark::new("manifest", text.to_string()));
        Ok(Pod { object, unread: unread.collect() })
    }

    /// Returns the container that runs `program`, on the host whose root directory is `root`.
    pub fn find_container(&self, program: &str, root: &Path) -> Result<Container> {
        let index = self.find_container_index(program)?;
        let spec = &self.object.spec.containers[index];

        let mut variables = Variables::default();
        for variable in &spec.env {
            variables.define(variable);
        }
        let command = spec.words().map(|word| variables.expand(word)).collect();
        let mut unknown = variables.list_unknown();
        if !spec.env_from.is_empty() {
            unknown.push(Remark::new("envFrom", "only the cluster knows these variables"));
        }

        let mounts = spec.volume_mounts.iter().map(|mount| {
            (Path::new("/").join(&mount.mount_path), self.find_host_path(mount, root))
        });
        Ok(Container {
            index,
            image: spec.image.clone(),
            command,
            program: program.to_owned(),
            env: variables.values,
            working_dir: spec.working_dir.as_ref().map(PathBuf::from),
            mounts: mounts.collect(),
            unknown,
            ignored: self.unread.clone(),
        })
    }

    /// A sidecar can have the same image, and even run the same program, so the name comes first.
    fn find_container_index(&self, program: &str) -> Result<usize> {
        let criteria: [fn(&ContainerSpec) -> Option<&str>; 3] = [
            |container| Some(&container.name),
            |container| container.words().next().map(file_name),
            |container| file_name(&container.image).split([':', '@']).next(),
        ];
        let containers = &self.object.spec.containers;
        for criterion in criteria {
            let is_match = |index: &usize| criterion(&containers[*index]) == Some(program);
            match Vec::from_iter((0..containers.len()).filter(is_match))[..] {
                [] => {}
                [index] => return Ok(index),
                _ => bail!("several containers may run {program}, and none has that name"),
            }
        }
        bail!("the manifest's first document has no container named {program}")
    }

    fn find_host_path(&self, mount: &VolumeMount, root: &Path) -> Option<PathBuf> {
        if mount.sub_path_expr.is_some() {
            return None;
        }
        let volume = self.object.spec.volumes.iter().find(|volume| volume.name == mount.name)?;
        let mut path = root.join(volume.host_path.as_ref()?.path.trim_start_matches('/'));
        path.extend(&mount.sub_path);
        Some(path)
    }
}

impl ContainerSpec {
    fn words(&self) -> impl Iterator<Item = &str> {
        self.command.iter().chain(&self.args).map(|word| word.as_deref().unwrap_or_default())
    }
}

impl Container {
    /// Returns the program's arguments, and adds to `env` the variables that the command sets.
    fn follow_command(&self, env: &mut BTreeMap<String, String>) -> Result<Vec<String>> {
        let first_word = self.command.first().context(
            "the container has no command, and its image may start a script that adds settings",
        )?;
        if is_flag(first_word) {
            // The image's entrypoint names the program.
            return Ok(self.command.clone());
        }
        follow_command(&self.command, &self.program, env)
    }

    /// Returns the program's arguments.
    pub fn args(&self) -> Result<Vec<String>> {
        self.follow_command(&mut BTreeMap::new())
    }

    /// Returns the last value that the arguments give the flag `--name`. Fails if they are unknown.
    pub fn flag(&self, name: &str) -> Result<Option<String>> {
        let args = self.args()?;
        let value = args.iter().enumerate().rev().find_map(|(index, arg)| {
            match arg.strip_prefix('-')?.trim_start_matches('-').strip_prefix(name)? {
                "" => args.get(index + 1).map(String::as_str),
                rest => rest.strip_prefix('='),
            }
        });
        Ok(value.map(str::to_owned))
    }

    /// Translates a path in the container into one on the host.
    pub fn resolve(&self, path: &Path) -> Result<PathBuf> {
        resolve_path(path, self.working_dir.as_deref(), Some(&self.mounts))
    }
}

impl MemberInvocation {
    /// Reads etcd's container from a manifest on the host whose root directory is `root`.
    pub fn from_manifest(manifest: &str, root: &Path) -> Result<MemberInvocation> {
        let container = Pod::parse(manifest)?.find_container("etcd", root)?;
        let mut env = container.env.clone();
        Ok(MemberInvocation {
            binary: None,
            args: container.follow_command(&mut env)?,
            env: env.into_iter().collect(),
            working_dir: container.working_dir,
            mounts: Some(container.mounts),
            unknown: container.unknown,
            ignored: container.ignored,
        })
    }
}

/// The variables of a container, as far as they are defined.
#[derive(Default)]
struct Variables {
    values: BTreeMap<String, String>,
    /// The variables whose values the kubelet supplies.
    supplied: BTreeSet<String>,
    /// Those among them on which a setting may depend.
    needed: BTreeSet<String>,
}

impl Variables {
    fn define(&mut self, Variable { name, value, value_from }: &Variable) {
        if value_from.is_none() {
            let value = self.expand(value.as_deref().unwrap_or_default());
            self.values.insert(name.clone(), value);
            return;
        }

        self.values.remove(name);
        self.supplied.insert(name.clone());
        if name.starts_with("ETCD_") {
            self.needed.insert(name.clone());
        }
    }

    /// Replaces `$(NAME)` with its value and `$$` with `$`. Any other text stays as it is.
    fn expand(&mut self, mut text: &str) -> String {
        let mut expanded = String::new();
        while let Some((before, after)) = text.split_once('$') {
            expanded += before;
            let Some((name, rest)) = after.strip_prefix('(').and_then(|it| it.split_once(')'))
            else {
                expanded.push('$');
                text = after.strip_prefix('$').unwrap_or(after);
                continue;
            };

            if let Some(value) = self.values.get(name) {
                expanded += value;
            } else {
                expanded += &format!("$({name})");
                self.needed.extend(self.supplied.get(name).cloned());
            }
            text = rest;
        }
        expanded + text
    }

    fn list_unknown(&self) -> Vec<Remark> {
        let to_remark = |name| Remark::new(name, "only the cluster knows its value");
        self.needed.iter().map(to_remark).collect()
    }
}
