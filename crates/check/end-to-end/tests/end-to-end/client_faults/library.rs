//! The client libraries, and how to build and start the program that uses each.

use std::fs;
use std::process::Command;

use mainstay_end_to_end::require_tool;
use mainstay_testing::lock_across_tests;

use crate::third_party::{install, install_dir, source_dir};
use crate::{node_client, python_client};

/// An unmodified, published client library.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Library {
    /// Go's client 3.4.14.
    Go34,
    /// Go's client 3.5.7, the last that repeats an event after a progress notification.
    Go35,
    /// Go's current client.
    Go,
    Node,
    Python,
    Java,
}

impl Library {
    pub(super) const ALL: [Library; 6] =
        [Library::Go34, Library::Go35, Library::Go, Library::Node, Library::Python, Library::Java];

    /// Installs the library, and builds its program.
    pub(super) fn build(self) -> Program {
        let _lock = lock_across_tests("fault-clients");
        let template = match self {
            Library::Go34 => build_go("go/faultclient/v34", "go.etcd.io/etcd/clientv3"),
            Library::Go35 => build_go("go/faultclient/v35", GO_IMPORT_PATH),
            Library::Go => build_go("go", GO_IMPORT_PATH),
            Library::Node => with_script(node_client::node_with_client(), "node/fault-client.js"),
            Library::Python => {
                with_script(python_client::python_with_clients(), "python/fault_client.py")
            }
            Library::Java => build_java(),
        };
        Program { library: self, template }
    }
}

/// The program of a library, which is ready to run.
pub(super) struct Program {
    pub(super) library: Library,
    template: Command,
}

impl Program {
    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(self.template.get_program());
        command.args(self.template.get_args());
        command.envs(self.template.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command
    }
}

fn with_script(mut interpreter: Command, script: &str) -> Command {
    interpreter.arg(source_dir(script));
    interpreter
}

const GO_IMPORT_PATH: &str = "go.etcd.io/etcd/client/v3";

/// Builds the Go program with the versions that `module` pins. The client had another
/// `import_path` before 3.5.
fn build_go(module: &str, import_path: &str) -> Command {
    let directory = install_dir("go-faults").join(module.replace('/', "-"));
    fs::create_dir_all(&directory).expect("the directory is created");
    for file in ["go.mod", "go.sum"] {
        fs::copy(source_dir(module).join(file), directory.join(file)).expect("the file is copied");
    }
    let source = fs::read_to_string(source_dir("go/faultclient/main.go")).expect("the file exists");
    fs::write(directory.join("main.go"), source.replace(GO_IMPORT_PATH, import_path))
        .expect("the file is written");

    let mut go = Command::new(require_tool("go"));
    run_compiler(go.args(["build", "-buildvcs=false", "-o", "client"]).current_dir(&directory));
    Command::new(directory.join("client"))
}

fn build_java() -> Command {
    const COPY_DEPENDENCIES: &str =
        "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies";
    let directory = install_dir("java");
    let pins_file = source_dir("java/pom.xml");
    let mut copy_pins = Command::new("cp");
    copy_pins.arg(&pins_file).arg(".");
    let mut maven = Command::new(require_tool("mvn"));
    maven.args(["--quiet", "--batch-mode", COPY_DEPENDENCIES]);
    install(&directory, &pins_file, &mut [copy_pins, maven]);

    let class_path = format!("{0}:{0}/target/dependency/*", directory.display());
    let mut javac = Command::new(require_tool("javac"));
    javac.args(["--release", "25", "-cp", &class_path, "-d"]).arg(&directory);
    run_compiler(javac.arg(source_dir("java/FaultClient.java")));

    // Many virtual machines start at once, and mostly wait.
    let mut java = Command::new(require_tool("java"));
    java.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]);
    // The machine's own warnings would otherwise appear among the program's lines.
    java.args(["-Xlog:disable", "-XX:-UsePerfData"]);
    java.args(["-cp", &class_path, "FaultClient"]);
    java
}

fn run_compiler(command: &mut Command) {
    let output = command.output().expect("the compiler starts");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
