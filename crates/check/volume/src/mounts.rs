//! Mounts the layers of a volume, and removes them again even if this process is killed.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::{io, thread};

use fuser::{Config, Session};

use crate::FileSystem;
use crate::delay::DelayQueue;
use crate::image::Image;

/// Names of the two mount points in a volume's directory.
const IMAGE_NAME: &str = "image";
const FILE_SYSTEM_NAME: &str = "mount";

/// The script of the janitor. It waits until the path `$1` is gone, and then removes the image
/// `$2`, the file system `$3` and their directory `$4`. Forcing the image out fails all operations,
/// which releases whoever waits for them.
const JANITOR_SCRIPT: &str = r#"
while [ -e "$1" ]; do sleep 1; done
umount --no-canonicalize --force --lazy "$2"
umount --no-canonicalize --lazy "$3"
rm "$2"
rmdir "$3" "$4"
"#;

/// The mounted image and file system of a volume. Dropping this unmounts both.
pub(crate) struct Mounts {
    directory: PathBuf,
    image_path: PathBuf,
    file_system_path: PathBuf,
    /// The process that cleans up if this one is killed.
    janitor: Option<Child>,
}

impl Mounts {
    /// Mounts a new file system, whose operations wait in `queue`.
    pub(crate) fn create(
        file_system: FileSystem,
        size_bytes: u64,
        queue: &DelayQueue,
    ) -> io::Result<Mounts> {
        let image = Image::new(size_bytes, queue.clone())?;
        let directory = mainstay_testing::temp_path("volume");
        // If a step fails, dropping `mounts` removes whatever has been created so far.
        let mut mounts = Mounts {
            image_path: directory.join(IMAGE_NAME),
            file_system_path: directory.join(FILE_SYSTEM_NAME),
            directory,
            janitor: None,
        };
        fs::create_dir_all(&mounts.file_system_path)?;
        File::create(&mounts.image_path)?;

        let server_thread_path = serve(image, &mounts.image_path)?;
        mounts.janitor = Some(mounts.start_janitor(&server_thread_path)?);

        let mut attach = Command::new("losetup");
        attach.args(["--find", "--show", "--direct-io=on", "--sector-size=4096"]);
        let device = run(attach.arg(&mounts.image_path))?;
        let mount_result = mounts.format_and_mount(file_system, &device);
        // A device that is in use is detached later, as soon as it is unmounted.
        run(Command::new("losetup").args(["--detach", &device]))?;
        mount_result.map(|()| mounts)
    }

    pub(crate) fn file_system_path(&self) -> &Path {
        &self.file_system_path
    }

    fn format_and_mount(&self, file_system: FileSystem, device: &str) -> io::Result<()> {
        let (format_program, format_args) = file_system.format_command();
        run(Command::new(format_program).args(format_args).arg(device))?;
        run(Command::new("mount").arg(device).arg(&self.file_system_path)).map(drop)
    }

    /// Starts the janitor. It watches the thread that serves the image, because a killed process
    /// lingers, with all of its descriptors open, while any of its threads waits for the volume.
    fn start_janitor(&self, server_thread_path: &Path) -> io::Result<Child> {
        let mut command = Command::new("sh");
        command.args(["-c", JANITOR_SCRIPT, "volume-janitor"]).arg(server_thread_path);
        command.args([&self.image_path, &self.file_system_path, &self.directory]);
        // Terminals and test runners send their signals to a whole process group.
        command.process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
    }
}

impl Drop for Mounts {
    fn drop(&mut self) {
        // Errors are ignored, because a layer may never have been created.
        let unmount = |options: &[&str], path: &Path| {
            let _ = run(Command::new("umount").arg("--no-canonicalize").args(options).arg(path));
        };
        unmount(&["--lazy"], &self.file_system_path);
        unmount(&["--force", "--lazy"], &self.image_path);
        let _ = fs::remove_file(&self.image_path);
        let _ = fs::remove_dir(&self.file_system_path);
        let _ = fs::remove_dir(&self.directory);

        if let Some(janitor) = &mut self.janitor {
            let _ = janitor.kill();
            let _ = janitor.wait();
        }
    }
}

/// Mounts `image` at `path`, and serves it on a new thread until it is unmounted. Returns the
/// directory of that thread in `/proc`.
fn serve(image: Image, path: &Path) -> io::Result<PathBuf> {
    let session = Session::new(image, path, &Config::default())
        .map_err(|error| io::Error::other(format!("cannot mount with FUSE: {error}")))?;

    let (sender, receiver) = mpsc::channel();
    thread::Builder::new().name("volume-image".into()).spawn(move || {
        let _ = sender.send(fs::canonicalize("/proc/thread-self"));
        session.run()
    })?;
    receiver.recv().map_err(io::Error::other)?
}

/// Runs `command`, and returns its output without the final line break.
fn run(command: &mut Command) -> io::Result<String> {
    let output = command.output();
    let output = output.map_err(|error| io::Error::other(format!("{command:?}: {error}")))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{command:?}: {}", message.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}
