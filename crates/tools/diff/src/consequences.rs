//! What Kubernetes does when it finds an object gone, back again, or as it was earlier.
//!
//! A function that returns `None` has met a field that cannot be decoded.

use mainstay_kube_objects::{ObjectKey, StoredObject, printable};
use serde_json::{Value, json};

const RECLAIM_POLICY_FIELD: &str = "spec.persistentVolumeReclaimPolicy";
/// The API server cuts the prefix of a generated name to this length.
const GENERATED_NAME_PREFIX_BYTES_MAX: usize = 58;

/// The kinds of consequences, in the order in which a summary names them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "`heading` describes the variants")]
pub enum ConsequenceKind {
    NamespaceDisappears,
    NodeDisappears,
    PodIsKilled,
    StorageDisappears,
    StorageReturns,
    ReclaimPolicyGoesBack,
    JobRunsAgain,
    WorkloadGoesBack,
    AccessReturns,
}

impl ConsequenceKind {
    /// Returns what a summary calls all consequences of this kind.
    pub(crate) fn heading(self) -> &'static str {
        match self {
            ConsequenceKind::NamespaceDisappears => "Namespaces that disappear",
            ConsequenceKind::NodeDisappears => "Nodes that disappear",
            ConsequenceKind::PodIsKilled => "Running pods that are killed",
            ConsequenceKind::StorageDisappears => "Claims and volumes that disappear",
            ConsequenceKind::StorageReturns => "Deleted claims and volumes that return",
            ConsequenceKind::ReclaimPolicyGoesBack => "Volumes whose reclaim policy goes back",
            ConsequenceKind::JobRunsAgain => "Jobs that run again",
            ConsequenceKind::WorkloadGoesBack => "Workloads that go back",
            ConsequenceKind::AccessReturns => "Deleted credentials and rights that return",
        }
    }

    /// Returns the name in JSON, which is also the note beside a key in a list.
    pub(crate) fn name(self) -> &'static str {
        match self {
            ConsequenceKind::NamespaceDisappears => "namespace disappears",
            ConsequenceKind::NodeDisappears => "node disappears",
            ConsequenceKind::PodIsKilled => "running pod is killed",
            ConsequenceKind::StorageDisappears => "storage disappears",
            ConsequenceKind::StorageReturns => "storage returns",
            ConsequenceKind::ReclaimPolicyGoesBack => "reclaim policy goes back",
            ConsequenceKind::JobRunsAgain => "job runs again",
            ConsequenceKind::WorkloadGoesBack => "workload goes back",
            ConsequenceKind::AccessReturns => "access returns",
        }
    }
}

/// Something that a restore does to one object. The texts are escaped for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consequence {
    /// What happens.
    pub kind: ConsequenceKind,
    /// The object, such as `Deployment shop/web`.
    pub subject: String,
    /// The particulars, such as `replicas 5 → 2`. May be empty.
    pub detail: String,
    /// The other objects on which it depends, until they have been looked up.
    pub(crate) related_objects: Option<RelatedObjects>,
}

/// Objects that decide a consequence for another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RelatedObjects {
    /// The key of a claim's volume, which has the reclaim policy.
    Volume(String),
    /// The prefix of the keys of a Job's pods. The Job runs again only if one has been deleted.
    JobPods(String),
}

impl Consequence {
    pub(crate) fn set_reclaim_policy(&mut self, volume: Option<&StoredObject<'_>>) {
        let policy = volume.and_then(|volume| read_text(volume, RECLAIM_POLICY_FIELD));
        let policy = policy.as_deref().filter(|policy| !policy.is_empty()).unwrap_or("unknown");
        self.detail = format!("reclaim policy {}", printable(policy.as_bytes()));
    }

    /// Formats the consequence as an item below the heading of its kind.
    pub(crate) fn to_item(&self) -> String {
        match &*self.detail {
            "" => self.subject.clone(),
            detail => format!("{} ({detail})", self.subject),
        }
    }

    /// Formats the consequence as a note beside its key.
    pub(crate) fn to_note(&self) -> String {
        match &*self.detail {
            "" => self.kind.name().to_owned(),
            detail => format!("{}: {detail}", self.kind.name()),
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({ "consequence": self.kind.name(), "object": self.subject, "detail": self.detail })
    }
}

/// One version of an object.
#[derive(Clone, Copy)]
enum Version<'a> {
    Absent,
    Undecodable,
    Stored(&'a StoredObject<'a>),
}

impl<'a> Version<'a> {
    fn new(parsed_value: &'a Option<Option<StoredObject<'a>>>) -> Version<'a> {
        match parsed_value {
            None => Version::Absent,
            Some(None) => Version::Undecodable,
            Some(Some(object)) => Version::Stored(object),
        }
    }

    fn exists(self) -> bool {
        !matches!(self, Version::Absent)
    }

    /// Returns a field, which is null if it or the whole object is absent.
    fn field(self, path: &str) -> Option<Value> {
        match self {
            Version::Absent => Some(Value::Null),
            Version::Undecodable => None,
            Version::Stored(object) => object.field(path),
        }
    }

    fn text(self, path: &str) -> Option<String> {
        Some(self.field(path)?.as_str().unwrap_or_default().to_owned())
    }

    fn list(self, path: &str) -> Option<Vec<Value>> {
        Some(if let Value::Array(items) = self.field(path)? { items } else { Vec::new() })
    }

    fn has_owner(self, is_match: impl Fn(&Value) -> bool) -> Option<bool> {
        Some(self.list("metadata.ownerReferences")?.iter().any(is_match))
    }
}

fn read_text(object: &StoredObject<'_>, path: &str) -> Option<String> {
    Version::Stored(object).text(path)
}

/// An object in both states.
pub(crate) struct ObjectVersions<'a> {
    key: &'a ObjectKey,
    current: Version<'a>,
    restored: Version<'a>,
}

impl<'a> ObjectVersions<'a> {
    /// Each version is `None` if it is absent, and `Some(None)` if it cannot be parsed.
    pub(crate) fn new(
        key: &'a ObjectKey,
        current: &'a Option<Option<StoredObject<'a>>>,
        restored: &'a Option<Option<StoredObject<'a>>>,
    ) -> ObjectVersions<'a> {
        ObjectVersions { key, current: Version::new(current), restored: Version::new(restored) }
    }

    /// Returns `None` unless the key is known to have been split correctly.
    pub(crate) fn check_key(&self) -> Option<()> {
        if self.key.is_in_registry() {
            return Some(());
        }

        let version = if self.current.exists() { self.current } else { self.restored };
        let namespace = version.text("metadata.namespace")?;
        let is_correct = version.text("metadata.name")? == self.key.name
            && namespace == self.key.namespace.as_deref().unwrap_or_default();
        is_correct.then_some(())
    }

    fn differ_in(&self, path: &str) -> Option<bool> {
        Some(self.current.field(path)? != self.restored.field(path)?)
    }

    /// Returns whether the restored state lacks the current object. It may have an earlier object
    /// of the same name.
    fn disappears(&self) -> Option<bool> {
        Some(self.current.exists() && (!self.restored.exists() || self.differ_in("metadata.uid")?))
    }

    /// Returns whether the restored object has been deleted, even if its name is in use again.
    fn returns(&self) -> Option<bool> {
        Some(self.restored.exists() && (!self.current.exists() || self.differ_in("metadata.uid")?))
    }

    /// Builds a consequence. `noun` is empty if the heading of `kind` leaves no doubt about it.
    fn consequence(&self, kind: ConsequenceKind, noun: &str, detail: &str) -> Consequence {
        let subject = format!("{noun} {}", self.key.qualified_name());
        Consequence {
            kind,
            subject: printable(subject.trim_start().as_bytes()),
            detail: printable(detail.as_bytes()),
            related_objects: None,
        }
    }
}

/// Appends the consequences of replacing one version of an object with the other.
pub(crate) fn find_consequences(
    object: &ObjectVersions<'_>,
    consequences: &mut Vec<Consequence>,
) -> Option<()> {
    let consequence = match &*object.key.directory {
        "persistentvolumeclaims" | "persistentvolumes" => {
            return check_storage(object, consequences);
        }
        "namespaces" => check_disappearance(object, ConsequenceKind::NamespaceDisappears),
        "minions" => check_disappearance(object, ConsequenceKind::NodeDisappears),
        "pods" => check_pod(object)?,
        "jobs" => check_job(object)?,
        "cronjobs" => {
            consequences.extend(check_schedule(object)?);
            check_workload(object, "CronJob", "spec.jobTemplate.spec.template.spec")?
        }
        "deployments" => check_workload(object, "Deployment", "spec.template.spec")?,
        "statefulsets" => check_workload(object, "StatefulSet", "spec.template.spec")?,
        "daemonsets" => check_workload(object, "DaemonSet", "spec.template.spec")?,
        "replicasets" => check_workload(object, "ReplicaSet", "spec.template.spec")?,
        "controllers" => check_workload(object, "ReplicationController", "spec.template.spec")?,
        "secrets" => check_access(object, "Secret")?,
        "serviceaccounts" => check_access(object, "ServiceAccount")?,
        "rolebindings" => check_binding(object, "RoleBinding")?,
        "clusterrolebindings" => check_binding(object, "ClusterRoleBinding")?,
        _ => None,
    };
    consequences.extend(consequence);
    Some(())
}

/// Namespaces and nodes are referred to by name, so an earlier one of that name will do.
fn check_disappearance(object: &ObjectVersions<'_>, kind: ConsequenceKind) -> Option<Consequence> {
    (!object.restored.exists()).then(|| object.consequence(kind, "", ""))
}

/// A kubelet kills the pods that the API server does not assign to its node.
fn check_pod(pod: &ObjectVersions<'_>) -> Option<Option<Consequence>> {
    if pod.current.field("status.phase")? != "Running" {
        return Some(None);
    }

    let is_lost = pod.disappears()? || pod.differ_in("spec.nodeName")?;
    // A static pod belongs to its node, which keeps it running and registers it again.
    let is_killed = is_lost && !pod.current.has_owner(|owner| owner["kind"] == "Node")?;
    Some(is_killed.then(|| pod.consequence(ConsequenceKind::PodIsKilled, "", "")))
}

fn check_storage(object: &ObjectVersions<'_>, consequences: &mut Vec<Consequence>) -> Option<()> {
    let is_claim = object.key.namespace.is_some();
    let describe = |kind, version: Version<'_>| {
        let mut consequence =
            object.consequence(kind, if is_claim { "claim" } else { "volume" }, "");
        match version {
            Version::Stored(volume) if !is_claim => consequence.set_reclaim_policy(Some(volume)),
            _ => match version.text("spec.volumeName").as_deref() {
                Some("") => consequence.detail = "not bound".to_owned(),
                Some(name) => {
                    let etcd_prefix = &object.key.etcd_prefix;
                    let volume_key = format!("{etcd_prefix}persistentvolumes/{name}");
                    consequence.related_objects = Some(RelatedObjects::Volume(volume_key));
                }
                None => consequence.set_reclaim_policy(None),
            },
        }
        consequence
    };

    let disappears = object.disappears()?;
    if disappears {
        consequences.push(describe(ConsequenceKind::StorageDisappears, object.current));
    }
    if object.returns()? {
        consequences.push(describe(ConsequenceKind::StorageReturns, object.restored));
    } else if !disappears && !is_claim && object.differ_in(RECLAIM_POLICY_FIELD)? {
        let current_policy = object.current.text(RECLAIM_POLICY_FIELD)?;
        let restored_policy = object.restored.text(RECLAIM_POLICY_FIELD)?;
        let detail = format!("{current_policy} → {restored_policy}");
        consequences.push(object.consequence(ConsequenceKind::ReclaimPolicyGoesBack, "", &detail));
    }
    Some(())
}

/// A Job runs again if it is unfinished in the restored state, and has since finished or been
/// deleted.
fn check_job(job: &ObjectVersions<'_>) -> Option<Option<Consequence>> {
    let is_finished = |version: Version<'_>| {
        let is_final = |condition: &Value| {
            condition["status"] == "True"
                && (condition["type"] == "Complete" || condition["type"] == "Failed")
        };
        Some(version.list("status.conditions")?.iter().any(is_final))
    };
    if !job.restored.exists() || is_finished(job.restored)? {
        return Some(None);
    }

    let fate = if job.returns()? {
        "deleted since"
    } else if is_finished(job.current)? {
        "finished since"
    } else {
        return Some(None);
    };
    let is_suspended = job.restored.field("spec.suspend")? == true;
    let detail = if is_suspended { format!("{fate}; once it is resumed") } else { fate.to_owned() };
    let mut consequence = job.consequence(ConsequenceKind::JobRunsAgain, "", &detail);

    // A kubelet does not start a finished pod again. It reports the pod's end once more.
    if !job.returns()? && had_started_last_pods(job)? {
        let ObjectKey { etcd_prefix, namespace, name, .. } = job.key;
        let namespace = namespace.as_deref().unwrap_or_default();
        let mut pod_prefix = format!("{name}-");
        pod_prefix.truncate(pod_prefix.floor_char_boundary(GENERATED_NAME_PREFIX_BYTES_MAX));
        let prefix = format!("{etcd_prefix}pods/{namespace}/{pod_prefix}");
        consequence.related_objects = Some(RelatedObjects::JobPods(prefix));
    }
    Some(Some(consequence))
}

/// Returns whether all pods that a finished Job has needed were running or done in the restored
/// state.
fn had_started_last_pods(job: &ObjectVersions<'_>) -> Option<bool> {
    let count = |version: Version<'_>, paths: &[&str]| {
        let read_number = |path: &&str| Some(version.field(path)?.as_u64().unwrap_or_default());
        paths.iter().map(read_number).try_fold(0, |sum: u64, number| sum.checked_add(number?))
    };
    let started_count =
        count(job.restored, &["status.succeeded", "status.failed", "status.ready"])?;
    let final_count = count(job.current, &["status.succeeded", "status.failed"])?;
    Some(final_count > 0 && started_count >= final_count)
}

/// A CronJob that has forgotten a run takes it for a missed one, and starts the latest of those.
fn check_schedule(cron_job: &ObjectVersions<'_>) -> Option<Option<Consequence>> {
    if !cron_job.restored.exists() || cron_job.restored.field("spec.suspend")? == true {
        return Some(None);
    }

    // The API server writes all times in UTC and in one format, so they sort as text.
    let last_run = cron_job.current.text("status.lastScheduleTime")?;
    let has_run_since = last_run > cron_job.restored.text("status.lastScheduleTime")?;
    let detail = match cron_job.restored.field("spec.startingDeadlineSeconds")? {
        Value::Null => format!("its run of {last_run}"),
        seconds => format!("its run of {last_run}, until {seconds} s after that"),
    };
    Some(
        has_run_since
            .then(|| cron_job.consequence(ConsequenceKind::JobRunsAgain, "CronJob", &detail)),
    )
}

fn check_workload(
    workload: &ObjectVersions<'_>,
    noun: &str,
    pod_spec_path: &str,
) -> Option<Option<Consequence>> {
    if !workload.current.exists() || !workload.restored.exists() {
        return Some(None);
    }
    // The Deployment is named instead.
    if workload.current.has_owner(|owner| owner["kind"] == "Deployment")? {
        return Some(None);
    }

    let mut changes = Vec::new();
    let has_replicas = !matches!(noun, "CronJob" | "DaemonSet");
    if has_replicas && workload.differ_in("spec.replicas")? {
        let current_count = workload.current.field("spec.replicas")?;
        let restored_count = workload.restored.field("spec.replicas")?;
        changes.push(format!("replicas {current_count} → {restored_count}"));
    }

    let current_images = read_images(workload.current, pod_spec_path)?;
    let restored_images = read_images(workload.restored, pod_spec_path)?;
    let lost_images = join_missing(&current_images, &restored_images);
    let returning_images = join_missing(&restored_images, &current_images);
    if lost_images.is_some() || returning_images.is_some() {
        let [from, to] =
            [&lost_images, &returning_images].map(|images| images.as_deref().unwrap_or("none"));
        changes.push(format!("image {from} → {to}"));
    }

    let kind = ConsequenceKind::WorkloadGoesBack;
    Some((!changes.is_empty()).then(|| workload.consequence(kind, noun, &changes.join(", "))))
}

/// Something with a name and a description, such as a container and its image.
type Described = (String, String);

fn read_images(version: Version<'_>, pod_spec_path: &str) -> Option<Vec<Described>> {
    let mut containers = version.list(&format!("{pod_spec_path}.containers"))?;
    containers.extend(version.list(&format!("{pod_spec_path}.initContainers"))?);
    Some(containers.iter().map(|container| describe_item(container, "name", "image")).collect())
}

fn describe_item(item: &Value, name_field: &str, description_field: &str) -> Described {
    let read = |field: &str| item[field].as_str().unwrap_or_default().to_owned();
    (read(name_field), read(description_field))
}

/// Joins the descriptions of the `items` that `other_items` lacks, if there are any.
fn join_missing(items: &[Described], other_items: &[Described]) -> Option<String> {
    let other_items: std::collections::BTreeSet<_> = other_items.iter().collect();
    let missing_items = items.iter().filter(|item| !other_items.contains(item));
    let descriptions: Vec<_> = missing_items.map(|(_, description)| description.as_str()).collect();
    (!descriptions.is_empty()).then(|| descriptions.join(" "))
}

fn check_access(object: &ObjectVersions<'_>, noun: &str) -> Option<Option<Consequence>> {
    Some(object.returns()?.then(|| object.consequence(ConsequenceKind::AccessReturns, noun, "")))
}

/// Removing a subject from a binding revokes a right, just as deleting the binding does.
fn check_binding(binding: &ObjectVersions<'_>, noun: &str) -> Option<Option<Consequence>> {
    if binding.returns()? || !binding.restored.exists() {
        return check_access(binding, noun);
    }

    let read_subjects = |version: Version<'_>| {
        let describe = |subject: &Value| {
            (subject.to_string(), subject["name"].as_str().unwrap_or_default().to_owned())
        };
        Some(version.list("subjects")?.iter().map(describe).collect::<Vec<_>>())
    };
    let subjects =
        join_missing(&read_subjects(binding.restored)?, &read_subjects(binding.current)?);
    let kind = ConsequenceKind::AccessReturns;
    Some(subjects.map(|names| binding.consequence(kind, noun, &format!("for {names}"))))
}
