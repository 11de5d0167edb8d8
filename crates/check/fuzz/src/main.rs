//! `fuzz-seeds DIRECTORY` writes valid inputs to `DIRECTORY/TARGET/`, for libFuzzer to start from.

use std::path::PathBuf;
use std::{fs, io};

fn main() -> io::Result<()> {
    let usage = || io::Error::other("usage: fuzz-seeds DIRECTORY");
    let root = PathBuf::from(std::env::args_os().nth(1).ok_or_else(usage)?);
    for target in mainstay_fuzz::TARGETS {
        let directory = root.join(target.name);
        fs::create_dir_all(&directory)?;
        let failed = mainstay_fuzz::runner::regressions(target).into_iter().map(|(_, input)| input);
        for (number, input) in (target.seeds)().into_iter().chain(failed).enumerate() {
            fs::write(directory.join(format!("seed-{number}")), input)?;
        }
    }
    Ok(())
}
