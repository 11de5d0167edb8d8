//! Cluster with the operator and its clients, and the commands of the runbooks.

use std::fs;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use mainstay_kubeadm_testbed::{Away, Bed, Load, Members, base64, eventually, overlaps};
use serde_json::Value;

/// Components with their kinds, in the order in which the runbooks name them.
pub(crate) const KINDS: [(&str, &str); 4] = [
    ("etcd", "etcd"),
    ("kubeapiserver", "kube-apiserver"),
    ("kubecontrollermanager", "kube-controller-manager"),
    ("kubescheduler", "kube-scheduler"),
];
/// Directory of the repository with the files that users copy.
const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy");
/// Manifest of the operator on a host.
const MANIFEST: &str = "/etc/kubernetes/manifests/mainstay-operator.yaml";

/// One cluster at a time: three hosts are a load for a small machine.
static TURN: Mutex<()> = Mutex::new(());

/// Variable with numbers of scenarios that are left out, such as `2,15`.
const SKIP: &str = "MAINSTAY_BED_SKIP";
/// Variable with an `etcd` of Go for the members of three hosts.
const MEMBERS: &str = "MAINSTAY_BED_ETCD";
/// The runbook's backup. Our etcdctl lowers its priority, and then connects slowly on a busy
/// machine.
pub(crate) const BACK_UP: &str = "ETCDCTL_DIAL_TIMEOUT=5m ETCDCTL_COMMAND_TIMEOUT=10m \
    ETCDCTL_KEEPALIVE_TIMEOUT=5m /usr/local/bin/cluster-backup.sh";
/// Directory of a host in which its operator notes each crash.
const CRASHES: &str = "/var/lib/operator-crashes";

/// Treatment of the operators in a test.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operators {
    Undisturbed,
    /// SIGKILL after each change of a file, a revision, the lock, a key or a member.
    Killed,
}

/// Reason and message of a condition.
pub(crate) type Condition = (String, String);

/// Prints progress, so that a scenario of several minutes is not silent.
#[expect(clippy::print_stdout, reason = "tests may print, and this is a part of them")]
pub(crate) fn say(text: &str) {
    println!("{} {text}", jiff::Timestamp::now().strftime("%T"));
}

/// Cluster under test, with clients.
pub(crate) struct Scenario {
    pub(crate) bed: Bed,
    load: Option<Load>,
    operators: Operators,
    /// Whether a shell starts a killed operator again. The kubelet would wait ever longer.
    pub(crate) restarts_at_once: bool,
    _turn: MutexGuard<'static, ()>,
}

impl Scenario {
    /// Starts three hosts without the operator. Returns `None` if the machine lacks something,
    /// which is recorded.
    pub(crate) fn start(operators: Operators) -> Option<Scenario> {
        let go = std::env::var_os(MEMBERS).map(|etcd| Members::Go(etcd.into()));
        Scenario::start_with(3, &go.unwrap_or(Members::Ours), operators)
    }

    /// Starts `count` hosts as [`Scenario::start`] does.
    pub(crate) fn start_with(
        count: usize,
        members: &Members,
        operators: Operators,
    ) -> Option<Scenario> {
        // A failed test has ended its cluster.
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let begun = Instant::now();
        let bed = Bed::start(count, members)?;
        say(&format!("{count} nodes are ready after {:.0?}", begun.elapsed()));
        let load = Some(Load::start(&bed));
        let restarts_at_once = operators == Operators::Killed;
        Some(Scenario { bed, load, operators, restarts_at_once, _turn: turn })
    }

    /// Installs the operator on every host as its documentation says, with more flags.
    pub(crate) fn install(&self, flags: &[&str]) {
        for n in 0..self.bed.hosts.len() {
            self.install_on(n, flags);
        }
    }

    /// Installs the operator on one host.
    pub(crate) fn install_on(&self, n: usize, flags: &[&str]) {
        let file = Path::new(DEPLOY).join("mainstay-operator.yaml");
        let text = fs::read_to_string(file).expect("the operator's manifest");
        let program = "    - mainstay-operator\n";
        let flags: String =
            ["--settle=3s"].iter().chain(flags).map(|flag| format!("    - {flag}\n")).collect();
        let mut text = text.replace(program, &format!("{program}{flags}"));
        let host = &self.bed.hosts[n];
        if self.restarts_at_once {
            let again = "    - sh\n    - -c\n    - while true; do \"$0\" \"$@\"; done\n";
            text = text.replace(program, &format!("{again}{program}"));
        }
        if self.operators == Operators::Killed {
            fs::create_dir_all(host.path(CRASHES)).expect("a directory");
            let variable = format!("    - {{name: MAINSTAY_OPERATOR_CRASHES, value: {CRASHES}}}\n");
            text = text.replace("    env:\n", &format!("    env:\n{variable}"));
        }
        fs::write(host.path("/root/operator.yaml"), text).expect("a file");
        host.run(&format!("mv operator.yaml {MANIFEST}"));
    }

    /// Removes the operator from all hosts.
    pub(crate) fn uninstall(&self) {
        for host in &self.bed.hosts {
            host.run(&format!("rm -f {MANIFEST}"));
            eventually("the operator's end", || host.pids("mainstay-operator"), String::is_empty);
        }
    }

    /// Runs one scenario of a test, and prints its duration.
    pub(crate) fn run(&mut self, name: &str, scenario: impl FnOnce(&mut Scenario)) {
        let skipped = std::env::var(SKIP).unwrap_or_default();
        if skipped.split(',').any(|number| name.split(' ').next() == Some(number)) {
            return say(&format!("SKIPPED {name}"));
        }
        let begun = Instant::now();
        let crashes = self.crashes();
        scenario(self);
        let crashes = self.crashes().saturating_sub(crashes);
        say(&format!("PASSED {name}: {:.0?}, {crashes} crashes", begun.elapsed()));
    }

    fn crashes(&self) -> usize {
        self.bed.hosts.iter().map(|host| host.files(CRASHES).len()).sum()
    }

    /// Returns the logs of all operators.
    pub(crate) fn logs(&self) -> String {
        self.bed.hosts.iter().map(|host| host.log("etcd-operator")).collect()
    }

    /// Returns an object. A start of kubectl for each look would cost more than the cluster.
    pub(crate) fn get(&self, path: &str) -> Value {
        let look = || self.bed.api().get(path).ok().filter(|answer| answer.status == 200);
        eventually(path, look, Option::is_some).expect("the wait has ended").json()
    }

    /// Returns the status of one of the operator's objects.
    pub(crate) fn status(&self, kind: &str) -> Value {
        self.get(&format!("/apis/mainstay.internal/v1/{kind}s/cluster"))["status"].take()
    }

    /// Returns a condition, which is empty until the operator has set it.
    pub(crate) fn condition(&self, kind: &str, name: &str) -> Condition {
        let status = self.status(kind);
        let found =
            status["conditions"].as_array().into_iter().flatten().find(|c| c["type"] == name);
        let text = |key| found.and_then(|c| c[key].as_str()).unwrap_or_default().to_owned();
        (text("reason"), text("message"))
    }

    /// Waits until the message of a condition contains `words`.
    pub(crate) fn until_message(&self, kind: &str, name: &str, words: &str) {
        let seen =
            eventually(words, || self.condition(kind, name), |(_, text)| text.contains(words));
        say(&format!("{name} of {kind}: {seen:?}"));
    }

    /// Returns a condition as the runbooks' command prints it.
    fn typed_condition(&self, kind: &str, name: &str) -> Condition {
        let line = format!(
            "kubectl get {kind} -o=jsonpath='{{range .items[0].status.conditions[?(@.type==\"{name}\")]}}\
             {{.reason}}{{\"\\n\"}}{{.message}}{{\"\\n\"}}'"
        );
        let text = self.bed.type_in(&line);
        let mut lines = text.lines().map(str::to_owned);
        (lines.next().unwrap_or_default(), lines.next().unwrap_or_default())
    }

    /// Waits until a condition has this reason and message. Returns all values on the way.
    pub(crate) fn until_condition(
        &self,
        kind: &str,
        name: &str,
        wanted: (&str, &str),
    ) -> Vec<Condition> {
        let mut seen: Vec<Condition> = Vec::new();
        let look = || {
            let now = self.condition(kind, name);
            if seen.last() != Some(&now) {
                say(&format!("{kind}: {now:?}"));
                seen.push(now.clone());
            }
            now
        };
        let what = format!("{name} of {kind}: {wanted:?}");
        eventually(&what, look, |(reason, message)| (&**reason, &**message) == wanted);
        eventually(&what, || self.typed_condition(kind, name), |now| Some(now) == seen.last());
        seen
    }

    /// Waits until a component is at its latest revision on all nodes, and returns this revision.
    pub(crate) fn until_latest(&self, kind: &str) -> u64 {
        let name = "NodeInstallerProgressing";
        let all = format!("{} nodes are at revision ", self.bed.hosts.len());
        let look = || self.condition(kind, name);
        let (reason, message) = eventually(kind, look, |(reason, message)| {
            reason == "AllNodesAtLatestRevision" && message.starts_with(&all)
        });
        self.until_condition(kind, name, (&reason, &message));
        let revision = message.strip_prefix(&all);
        revision.and_then(|number| number.parse().ok()).expect("the runbooks' message")
    }

    /// Merges JSON into the `spec` of an object.
    pub(crate) fn patch(&self, kind: &str, spec: &str) {
        let line = format!("kubectl patch {kind} cluster -p='{{\"spec\": {spec}}}' --type=merge");
        let told = self.bed.type_in(&line);
        assert!(told.contains("/cluster patched"), "{told}");
    }

    /// Types the runbooks' patch, and waits until the new revision exists.
    pub(crate) fn redeploy(&self, kind: &str) {
        // The date is taken once, so that a repeated patch asks for no second revision.
        let reason = self.bed.type_in("echo -n recovery-$( date --rfc-3339=ns )");
        self.patch(kind, &format!(r#"{{"forceRedeploymentReason": "{reason}"}}"#));
        let observed = || self.status(kind)["observedRequest"].to_string();
        eventually(&reason, observed, |observed| observed.contains(&reason));
    }

    /// Returns the output of etcdctl on the first host.
    pub(crate) fn etcdctl(&self, line: &str) -> String {
        let told = eventually(line, || self.bed.etcdctl(0, line), |told| told.status.success());
        String::from_utf8_lossy(&told.stdout).into_owned()
    }

    /// Returns every stored object below a prefix with its bytes.
    pub(crate) fn stored(&self, prefix: &str) -> Vec<(String, Vec<u8>)> {
        let told = self.etcdctl(&format!("get {prefix} --prefix -w json"));
        let told: Value = serde_json::from_str(&told).expect("JSON of etcdctl");
        let bytes = |pair: &Value, name: &str| {
            base64(pair[name].as_str().unwrap_or_default()).expect("base64 of etcdctl")
        };
        let pairs = told["kvs"].as_array().cloned().unwrap_or_default();
        let key = |pair| String::from_utf8_lossy(&bytes(pair, "key")).into_owned();
        pairs.iter().map(|pair| (key(pair), bytes(pair, "value"))).collect()
    }

    /// Creates a Secret. `name` may be followed by flags of kubectl.
    pub(crate) fn create_secret(&self, name: &str) {
        self.bed.type_in(&format!("kubectl create secret generic {name} --from-literal=value=1"));
    }

    /// Returns whether the API server of host `n` has a Secret, once it gives a response.
    pub(crate) fn has_secret(&self, n: usize, name: &str) -> bool {
        let path = format!("/api/v1/namespaces/default/secrets/{name}");
        let look = || self.bed.server(n).get(&path).ok().map(|answer| answer.status);
        eventually(name, look, |status| matches!(status, Some(200 | 404))) == Some(200)
    }

    /// Returns the clients.
    pub(crate) fn load(&self) -> &Load {
        self.load.as_ref().expect("the clients run")
    }

    /// Ends the clients, which must have seen no fault.
    pub(crate) fn end_load(&mut self) {
        let writes = self.load().writes();
        eventually("more writes", || self.load().writes(), |now| *now > writes + 2);
        let summary = self.load.take().expect("the clients run").finish();
        say(&format!("{summary:?}"));
        assert!(summary.faults.is_empty(), "{:#?}", summary.faults);
        assert!(summary.writes > 0 && summary.reads > 0);
    }

    /// Starts new clients after the cluster was restored.
    pub(crate) fn new_load(&mut self) {
        self.load = Some(Load::start(&self.bed));
    }

    /// Returns the restarts during `work`, and checks that one container at a time was away.
    pub(crate) fn restarts_in(&self, work: impl FnOnce()) -> Vec<Away> {
        let before = self.bed.restarts().len();
        work();
        let look = || self.bed.restarts().split_off(before);
        let restarts =
            eventually("ready containers", look, |all| all.iter().all(|a| a.until.is_some()));
        restarts.iter().for_each(|away| say(&away.to_string()));
        assert_eq!(overlaps(&restarts), [""; 0]);
        restarts
    }

    /// Ends the test. No client may have seen a fault.
    pub(crate) fn end(mut self) {
        self.end_load();
        let is_killed = self.operators == Operators::Killed;
        assert_eq!(self.crashes() > 0, is_killed, "only a debug build of the operator crashes");
    }
}
