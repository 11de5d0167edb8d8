//! The agent's requests that change the host. Each can be repeated, and only
//! [`HostChange::DeleteOldData`] deletes a member that has run.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt as _, fchown, lchown, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_env_os::{OpenDirectory, sync_directory};
use mainstay_invocation::SystemdUnit;
use mainstay_local_host::files::none_if_not_found;
use mainstay_operator_plan::supervisor::SupervisorRequest;
use mainstay_restore::BackupSource;
use serde_json::Value;

use super::system::{
    UNIT, UNIT_PATH, commit_file, data_dir, list_other_binaries, replace_file, root_client,
    run_command, run_systemctl, stage_file,
};
use crate::cluster::binaries::{INSTALL_ROOT, OPERATOR};
use crate::cluster::protocol::{AgentResponse, CERTIFICATE_FILES, HostChange, HostFiles};
use crate::cluster::settings::{DATA_DIR, HOST_DIR, SETTINGS_FILE, STATE_DIR, Variables};
use crate::cluster::spec::{CLUSTER_FILE, VERSION};
use crate::supervisor::{StageRequest, request_file_name};

/// Executes a change. `payload` has the contents of an upload.
pub(super) async fn execute(change: HostChange, payload: &mut impl Read) -> Result<Value> {
    match change {
        HostChange::WriteFiles(files) => write_files(&files)?,
        HostChange::UploadBinary { path, len } => install_binary(&path, payload, len)?,
        HostChange::PrepareDisk => {
            MemberUser::prepare_data_dir()?;
            data_dir().create_upload()?.sync_all().context(DATA_DIR)?;
            data_dir().clear_staging()?;
        }
        HostChange::ClearStaging => data_dir().clear_staging()?,
        HostChange::UploadBackup { len } => receive_backup(payload, len)?,
        HostChange::Stage { bin_dir, variables, request } => {
            return stage_as_member(&bin_dir, &variables, &request);
        }
        HostChange::InstallStaged { cluster_id, old_data_name } => {
            stop_unit()?;
            let is_unchanged = data_dir().staged().cluster_id() == Some(cluster_id);
            ensure!(is_unchanged, "the staged data has changed");
            data_dir().install_staged_member(&old_data_name)?;
        }
        HostChange::PutBack(record) => {
            stop_unit()?;
            data_dir().put_back(&record)?;
        }
        HostChange::DeleteOldData(name) => data_dir().delete_old_data(&name)?,
        HostChange::WriteUnit { unit, settings } => write_unit(&unit, settings)?,
        HostChange::SelectBinaries { bin_dir } => select_binaries(&bin_dir)?,
        HostChange::Restart => {
            // Clear the start limit. This fails if systemd has already unloaded the stopped unit.
            let _ = run_systemctl(&["reset-failed", UNIT]);
            run_systemctl(&["restart", UNIT])?;
        }
        HostChange::Stop => stop_unit()?,
        HostChange::SetAside { old_data_name } => set_aside(&old_data_name)?,
        HostChange::Uninstall { old_data_name } => uninstall(&old_data_name)?,
        HostChange::RequestJoin => request_join()?,
        HostChange::RemoveMember { address, id } => {
            root_client().remove_member(&address.client_url(), id).await?;
        }
        HostChange::MoveLeader { address, id } => {
            root_client().move_leader(&address.client_url(), id).await?;
        }
    }
    Ok(Value::Null)
}

fn receive_backup(payload: &mut impl Read, len: u64) -> Result<()> {
    MemberUser::prepare_data_dir()?;
    let mut receive = || {
        let received_len = io::copy(&mut payload.take(len), &mut data_dir().create_upload()?)?;
        ensure!(received_len == len, "the upload is incomplete");
        Ok(())
    };
    receive().or_else(|error: anyhow::Error| {
        // The file may have filled the disk.
        data_dir().delete_upload()?;
        Err(error.context(format!("cannot write {}", data_dir().upload_path().display())))
    })
}

/// Installs a binary only if it runs here and is this release's. Upstream's have the same names.
fn install_binary(path: &Path, payload: &mut impl Read, len: u64) -> Result<()> {
    let staged_file = stage_file(path, payload, len, 0o755, None)?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let (args, expected_text) = match &*name {
        OPERATOR => (&["--version"][..], format!(" {VERSION}")),
        "etcd" => (&["--version"][..], format!("Mainstay Version: {VERSION}")),
        // The tools print only etcd's version, but upstream's lack this command.
        _ => (&["archive", "export", "--help"][..], "--to-revision <N>".to_owned()),
    };

    let mut command = Command::new(staged_file.temp_path());
    let output = run_command(command.arg0(&*name).args(args).env_clear());
    if !output.as_ref().is_ok_and(|output| output.contains(&expected_text)) {
        bail!(
            "{name} on the workstation is not that of Mainstay {VERSION} for this host. Pass the \
             unpacked release tarball as --binaries"
        );
    }
    commit_file(staged_file, path)
}

fn write_files(files: &HostFiles) -> Result<()> {
    let user = MemberUser::find_or_create()?;
    for (name, contents) in files {
        let path = Path::new(HOST_DIR).join(name);
        replace_file(&path, contents.as_bytes(), contents.len() as u64, 0o640, Some(user.gid))?;
    }
    Ok(())
}

fn write_unit(unit: &str, settings: String) -> Result<()> {
    replace_file(Path::new(UNIT_PATH), unit.as_bytes(), unit.len() as u64, 0o644, None)?;
    run_systemctl(&["daemon-reload"])?;
    // The settings come second, because they include the digest of the unit.
    write_files(&HostFiles::from([(SETTINGS_FILE.to_owned(), settings)]))?;
    run_systemctl(&["enable", "--force", UNIT]).map(drop)
}

fn select_binaries(bin_dir: &Path) -> Result<()> {
    for name in ["etcdctl", "etcdutl"] {
        // The links are only a convenience: /usr may be read-only, or have other copies.
        let link = Path::new("/usr/local/bin").join(name);
        if fs::read_link(&link).is_ok_and(|target| target.starts_with(INSTALL_ROOT)) {
            let _ = fs::remove_file(&link);
        }
        let _ = symlink(bin_dir.join(name), link);
    }

    for dir in list_other_binaries(bin_dir) {
        fs::remove_dir_all(&dir).with_context(|| format!("cannot delete {}", dir.display()))?;
    }
    Ok(())
}

fn stop_unit() -> Result<()> {
    if !SystemdUnit::query(UNIT)?.is_inactive() {
        run_systemctl(&["stop", UNIT])?;
    }
    Ok(())
}

fn set_aside(old_data_name: &str) -> Result<()> {
    stop_unit()?;
    data_dir().set_member_aside(old_data_name).map(drop)
}

fn uninstall(old_data_name: &str) -> Result<()> {
    if SystemdUnit::query(UNIT)?.is_enabled() {
        run_systemctl(&["disable", UNIT])?;
    }
    none_if_not_found(fs::remove_file(UNIT_PATH))?;
    run_systemctl(&["daemon-reload"])?;
    set_aside(old_data_name)?;
    data_dir().clear_staging()?;

    // Other files, such as an archive's keys, are the administrator's.
    for name in CERTIFICATE_FILES.into_iter().chain([SETTINGS_FILE, CLUSTER_FILE]) {
        none_if_not_found(fs::remove_file(Path::new(HOST_DIR).join(name)))?;
    }
    Ok(())
}

fn request_join() -> Result<()> {
    if data_dir().has_member()? {
        return Ok(());
    }
    let dir = data_dir().open()?;
    match File::create_new(dir.entry(request_file_name(SupervisorRequest::Join))) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error.into()),
        _ => Ok(()),
    }
}

fn stage_as_member(bin_dir: &Path, variables: &Variables, request: &StageRequest) -> Result<Value> {
    let user = MemberUser::prepare_data_dir()?;
    if let Some(BackupSource::OldData { name, .. }) = &request.source {
        // An earlier version has left this directory to root.
        let dir = data_dir().open()?;
        lchown(dir.entry(name), Some(user.uid), Some(user.gid)).context(name.clone())?;
    }

    let mut command = Command::new(bin_dir.join(OPERATOR));
    command.uid(user.uid).gid(user.gid).env_clear().env("HOME", STATE_DIR).envs(variables);
    let output = run_command(command.args(["cluster", "stage", &serde_json::to_string(request)?]));
    data_dir().delete_upload()?;

    match serde_json::from_str(&output?)? {
        AgentResponse::Done(value) => Ok(value),
        AgentResponse::Failed(message) => {
            data_dir().clear_staging().and(Err(anyhow::anyhow!(message)))
        }
        AgentResponse::Chunk(_) => bail!("staging sends no chunks"),
    }
}

/// The user `etcd`, as whom the unit runs.
struct MemberUser {
    uid: u32,
    gid: u32,
}

impl MemberUser {
    fn find_or_create() -> Result<MemberUser> {
        let read_id = |flag| run_command(Command::new("id").args([flag, "etcd"]));
        if read_id("-u").is_err() {
            let definition = format!("u etcd - etcd {STATE_DIR}");
            run_command(Command::new("systemd-sysusers").args(["--inline", &definition]))?;
        }
        Ok(MemberUser { uid: read_id("-u")?.parse()?, gid: read_id("-g")?.parse()? })
    }

    /// Creates the data directory as the first start of the unit would, and returns its owner.
    fn prepare_data_dir() -> Result<MemberUser> {
        let user = MemberUser::find_or_create()?;
        let create = |path: &Path| fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
        let prepare = || {
            create(Path::new(STATE_DIR))?;
            let state_dir = OpenDirectory::open(Path::new(STATE_DIR))?;
            fchown(state_dir.as_file(), Some(user.uid), Some(user.gid))?;
            let data_path = state_dir.entry(Path::new(DATA_DIR).file_name().unwrap_or_default());
            create(&data_path)?;
            lchown(data_path, Some(user.uid), Some(user.gid))?;
            sync_directory(state_dir.path())
        };
        prepare().context(DATA_DIR)?;
        Ok(user)
    }
}
