//! Which shared libraries a program needs, as binutils' `readelf` reads them.

use std::path::Path;
use std::process::Command;

use anyhow::bail;

use super::Arch;
use super::stage::run;

/// The shared libraries that a program or library needs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SharedLibraries {
    /// Names of files, the loader's among them.
    pub(super) libraries: Vec<String>,
    /// The lowest version of glibc that has every symbol, as major and minor.
    pub(super) glibc: (u32, u32),
}

impl SharedLibraries {
    /// Reads the libraries that a file needs.
    ///
    /// # Errors
    /// The file is of another architecture, or no ELF file.
    pub(super) fn of(path: &Path, arch: Arch) -> anyhow::Result<SharedLibraries> {
        let options =
            ["--wide", "--file-header", "--program-headers", "--dynamic", "--version-info"];
        let text = run(Command::new("readelf").args(options).arg(path))?;
        let machine = text.lines().find_map(|line| line.trim().strip_prefix("Machine:"));
        if machine.map(str::trim) != Some(arch.machine()) {
            let machine = machine.map_or("not an ELF file", str::trim);
            bail!("{}: {machine}, and not for {}", path.display(), arch.debian());
        }
        Ok(read(&text))
    }

    /// Adds the libraries of another file.
    pub(super) fn add(&mut self, other: SharedLibraries) {
        self.libraries.extend(other.libraries);
        self.libraries.sort_unstable();
        self.libraries.dedup();
        self.glibc = self.glibc.max(other.glibc);
    }
}

fn read(text: &str) -> SharedLibraries {
    let mut needs = SharedLibraries::default();
    for line in text.lines() {
        if let Some((_, name)) = line.split_once("Shared library: [") {
            needs.libraries.push(name.trim_end_matches(']').to_owned());
        } else if let Some((_, path)) = line.split_once("program interpreter: ") {
            let name = path.trim_end_matches(']').rsplit('/').next().unwrap_or_default();
            needs.libraries.push(name.to_owned());
        } else if let Some((_, version)) = line.split_once("Name: GLIBC_") {
            let version = version.split_whitespace().next().unwrap_or_default();
            let mut parts = version.split('.').map(|part| part.parse().unwrap_or(0));
            let version = (parts.next().unwrap_or(0), parts.next().unwrap_or(0));
            needs.glibc = needs.glibc.max(version);
        }
    }
    needs.libraries.sort_unstable();
    needs.libraries.dedup();
    needs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_and_the_newest_symbol_are_found() {
        let text = "      [Requesting program interpreter: /lib64/ld-linux-x86-64.so.2]\n \
                    0x01 (NEEDED)             Shared library: [libm.so.6]\n \
                    0x01 (NEEDED)             Shared library: [libc.so.6]\n  \
                    0x0070:   Name: GLIBC_2.34  Flags: none  Version: 9\n  \
                    0x0080:   Name: GLIBC_2.2.5  Flags: none  Version: 3\n  \
                    0x0050:   Name: GCC_3.3  Flags: none  Version: 19\n";
        let libraries = ["ld-linux-x86-64.so.2", "libc.so.6", "libm.so.6"].map(str::to_owned);
        assert_eq!(read(text), SharedLibraries { libraries: libraries.to_vec(), glibc: (2, 34) });
    }
}
