//! Installs a Python suite, and makes it look like a Go test binary.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::go::capture_stdout;
use crate::suites::Suite;

/// Installs the packages that `suite` pins. Returns the path of a script that runs its tests.
pub(crate) fn install_suite(suite: &Suite, output_dir: &Path) -> anyhow::Result<PathBuf> {
    let source_dir = fs::canonicalize(suite.module)?;
    let venv_dir = output_dir.join("venv");
    capture_stdout(Command::new("python3").args(["-m", "venv"]).arg(&venv_dir))?;
    let mut pip = Command::new(venv_dir.join("bin/pip"));
    pip.args(["install", "--quiet", "--disable-pip-version-check", "--requirement"]);
    capture_stdout(pip.arg(source_dir.join("requirements.txt")))?;

    let script = format!(
        "#!/bin/sh\nexec '{}/bin/python' '{}/driver.py' {} \"$@\"\n",
        venv_dir.display(),
        source_dir.display(),
        suite.package
    );
    let script_path = output_dir.join(format!("{}.test", suite.name));
    fs::write(&script_path, script)?;
    fs::set_permissions(&script_path, fs::Permissions::from_mode(0o755))?;
    Ok(script_path)
}
