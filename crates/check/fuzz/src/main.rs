//! `fuzz-seeds DIRECTORY` writes libFuzzer's initial corpus to `DIRECTORY/TARGET/`.

use std::path::PathBuf;
use std::{fs, io};

fn main() -> io::Result<()> {
    let usage_error = || io::Error::other("usage: fuzz-seeds DIRECTORY");
    let output_dir = PathBuf::from(std::env::args_os().nth(1).ok_or_else(usage_error)?);

    for target in mainstay_fuzz::TARGETS {
        let directory = output_dir.join(target.name);
        fs::create_dir_all(&directory)?;

        let regression_inputs = mainstay_fuzz::runner::read_regression_inputs(target)
            .into_iter()
            .map(|(_, input)| input);
        for (number, input) in
            (target.seed_inputs)().into_iter().chain(regression_inputs).enumerate()
        {
            fs::write(directory.join(format!("seed-{number}")), input)?;
        }
    }
    Ok(())
}
