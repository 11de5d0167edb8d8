//! Tests that [`OpenDirectory`] and [`GuardedDisk`] follow only the links that they can trust.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::PathBuf;

use mainstay_env::{Disk as _, OpenMode};
use rustix::fs::{CWD, Mode, mkfifoat};
use tempfile::TempDir;

use crate::{GuardedDisk, OpenDirectory};

const USER: u32 = 4242;

/// A temporary directory with the subdirectories `data` and `victim`, and the file `victim/file`.
struct Fixture(TempDir);

impl Fixture {
    fn new() -> Fixture {
        let fixture = Fixture(tempfile::tempdir().unwrap());
        fs::create_dir(fixture.path("data")).unwrap();
        fs::create_dir(fixture.path("victim")).unwrap();
        fs::write(fixture.path("victim/file"), "intact").unwrap();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn link(&self, name: &str, target: &str) {
        symlink(target, self.path(name)).unwrap();
    }

    fn give_to_user(&self, name: &str) {
        lchown(self.path(name), Some(USER), Some(USER)).expect("the test runs as root");
    }

    fn assert_victim_is_intact(&self) {
        assert_eq!(GuardedDisk.list(&self.path("victim")).unwrap(), ["file"]);
        assert_eq!(fs::read_to_string(self.path("victim/file")).unwrap(), "intact");
    }
}

#[test]
fn open_directory_stays_the_same_after_it_is_swapped_for_link() {
    let fixture = Fixture::new();
    let directory = OpenDirectory::open(&fixture.path("data")).unwrap();
    fs::rename(fixture.path("data"), fixture.path("moved")).unwrap();
    fixture.link("data", "victim");

    directory.create_file("file").unwrap();
    assert!(fixture.path("moved/file").exists());
    fixture.assert_victim_is_intact();
}

#[test]
fn create_file_replaces_symbolic_and_hard_links() {
    let fixture = Fixture::new();
    fixture.link("data/symbolic", "../victim/file");
    fs::hard_link(fixture.path("victim/file"), fixture.path("data/hard")).unwrap();

    let directory = OpenDirectory::open(&fixture.path("data")).unwrap();
    for name in ["symbolic", "hard"] {
        directory.create_file(name).unwrap().write_all(b"new").unwrap();
        assert_eq!(io::read_to_string(directory.open_file(name).unwrap()).unwrap(), "new");
    }
    fixture.assert_victim_is_intact();
}

#[test]
fn open_directory_rejects_links_and_pipes_as_entries() {
    let fixture = Fixture::new();
    fixture.link("data/directory", "../victim");
    fixture.link("data/file", "../victim/file");
    mkfifoat(CWD, fixture.path("data/pipe"), Mode::RWXU).unwrap();

    let directory = OpenDirectory::open(&fixture.path("data")).unwrap();
    directory.open_subdirectory("directory").unwrap_err();
    directory.open_file("file").unwrap_err();
    directory.open_file("pipe").unwrap_err();
}

#[test]
fn open_directory_rejects_link_loop() {
    let fixture = Fixture::new();
    fixture.link("loop", "loop");
    let error = OpenDirectory::open(&fixture.path("loop")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::LOOP.raw_os_error()));
}

#[test]
fn descriptor_path_is_not_resolved_by_its_text() {
    let fixture = Fixture::new();
    let directory = OpenDirectory::open(&fixture.path("data")).unwrap();
    // This is the text of the descriptor's link once the directory is removed.
    fixture.link("data (deleted)", "victim");
    fs::remove_dir(fixture.path("data")).unwrap();

    GuardedDisk.create_new(&directory.entry("new")).unwrap_err();
    OpenDirectory::open(directory.path()).and_then(|same| same.create_file("new")).unwrap_err();
    fixture.assert_victim_is_intact();
}

#[test]
fn pinned_file_can_be_opened_after_its_removal() {
    let fixture = Fixture::new();
    let pinned = GuardedDisk.pin(&fixture.path("victim/file")).unwrap();
    fs::remove_file(fixture.path("victim/file")).unwrap();
    assert_eq!(GuardedDisk.open(pinned.path(), OpenMode::ReadWrite).unwrap().len().unwrap(), 6);
}

#[test]
fn remove_dir_all_removes_links_but_not_their_targets() {
    let fixture = Fixture::new();
    GuardedDisk.create_dir_all(&fixture.path("data/a/../b/c")).unwrap();
    GuardedDisk.create_new(&fixture.path("data/b/c/file")).unwrap();
    fixture.link("data/b/link", "../../victim");
    fixture.link("link", "victim");

    GuardedDisk.remove_dir_all(&fixture.path("data")).unwrap();
    GuardedDisk.remove_dir_all(&fixture.path("link")).unwrap();
    GuardedDisk.remove_dir_all(&fixture.path("victim/file")).unwrap_err();
    assert_eq!(GuardedDisk.list(fixture.0.path()).unwrap(), ["victim"]);
    fixture.assert_victim_is_intact();
}

#[test]
#[ignore = "needs root"]
fn root_rejects_link_to_file_of_another_owner() {
    let fixture = Fixture::new();
    fs::write(fixture.path("data/own"), "").unwrap();
    fixture.link("data/planted", "../victim");
    fixture.link("data/file", "../victim/file");
    // A link of root lends no trust to a link before or after it.
    fixture.link("of-root", "victim");
    fixture.link("data/to-root-link", "../of-root");
    fixture.link("to-planted", "data/planted");
    for name in ["data", "data/planted", "data/file", "data/to-root-link"] {
        fixture.give_to_user(name);
    }

    for link in ["data/planted", "data/to-root-link", "to-planted"] {
        let directory = fixture.path(link);
        let errors = [
            OpenDirectory::open(&directory).err(),
            GuardedDisk.pin(&directory).err(),
            GuardedDisk.open(&fixture.path("data/file"), OpenMode::ReadWrite).err(),
            GuardedDisk.open(&directory.join("file"), OpenMode::Read).err(),
            GuardedDisk.open(&directory.join("new"), OpenMode::CreateNew).err(),
            GuardedDisk.create_dir_all(&directory.join("new/new")).err(),
            GuardedDisk.rename(&directory.join("file"), &fixture.path("data/own")).err(),
            GuardedDisk.rename(&fixture.path("data/own"), &directory.join("file")).err(),
            GuardedDisk.remove_file(&directory.join("file")).err(),
            GuardedDisk.remove_dir_all(&directory.join("file")).err(),
        ];
        for error in errors {
            let message = error.expect(link).to_string();
            assert!(message.starts_with(fixture.path("data").to_str().unwrap()), "{message}");
            assert!(message.contains("is a link of user 4242"), "{message}");
        }
    }
    fixture.assert_victim_is_intact();
}

#[test]
#[ignore = "needs root"]
fn root_follows_links_of_root_and_of_target_owner() {
    let fixture = Fixture::new();
    fixture.link("of-root", "data");
    fixture.link("of-user", "data");
    fixture.give_to_user("of-user");
    fixture.give_to_user("data");

    for link in ["of-root", "of-user"] {
        OpenDirectory::open(&fixture.path(link)).unwrap();
        let directory = fixture.path(link).join(link);
        GuardedDisk.create_dir_all(&directory).unwrap();
        let file = GuardedDisk.create_new(&directory.join("file")).unwrap();
        assert_eq!(file.metadata().unwrap().uid(), USER);
    }
}

#[test]
#[ignore = "needs root"]
fn root_follows_link_to_directory_that_group_of_its_owner_can_change() {
    let user = nix::unistd::User::from_name("nobody").unwrap().expect("the user nobody exists");
    let own_group = user.gid.as_raw();
    let fixture = Fixture::new();
    fixture.link("of-user", "data");
    lchown(fixture.path("of-user"), Some(user.uid.as_raw()), None).unwrap();

    for (group, mode, is_followed) in [
        (own_group, 0o770, true),
        (own_group, 0o2770, true),
        (own_group, 0o750, false),
        (own_group, 0o1770, false),
        (0, 0o770, false),
        (0, 0o1777, false),
    ] {
        lchown(fixture.path("data"), Some(0), Some(group)).unwrap();
        fs::set_permissions(fixture.path("data"), fs::Permissions::from_mode(mode)).unwrap();
        let result = OpenDirectory::open(&fixture.path("of-user"));
        assert_eq!(result.is_ok(), is_followed, "group {group}, mode {mode:o}");
    }
}
