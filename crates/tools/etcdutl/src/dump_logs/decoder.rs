//! Runs the program of `--stream-decoder`, which gets lines of hexadecimal and replies with
//! `STATUS|TEXT`.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use crate::data_dir::to_failure;
use crate::{Context, Failure};

/// Running decoder program.
pub(super) struct Decoder {
    child: Child,
    stdin: ChildStdin,
    from: BufReader<ChildStdout>,
}

impl Decoder {
    /// Starts the program, whose arguments are separated by spaces.
    pub(super) fn start(command: &OsStr) -> Result<Decoder, Failure> {
        let mut words = command.as_bytes().split(|byte| *byte == b' ').map(OsStr::from_bytes);
        let mut decoder = Command::new(words.next().unwrap_or_default());
        decoder.args(words).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = mainstay_env_os::spawn_child(&mut decoder)
            .map_err(|e| to_failure(format!("stream-decoder {}: {e}", command.display())))?;
        let to = child.stdin.take();
        let from = child.stdout.take();
        let to = to.expect("it was asked for");
        let from = BufReader::new(from.expect("it was asked for"));
        Ok(Decoder { child, stdin: to, from })
    }

    /// Returns status and text for the data of one entry.
    pub(super) fn decode(&mut self, data: &[u8]) -> Result<(String, String), Failure> {
        let mut line = String::with_capacity(2 * data.len() + 1);
        for byte in data {
            // Writing to a String cannot fail.
            let _ = write!(line, "{byte:02x}");
        }
        line.push('\n');
        let failed = |e: std::io::Error| to_failure(format!("stream-decoder: {e}"));
        self.stdin.write_all(line.as_bytes()).map_err(failed)?;
        self.stdin.flush().map_err(failed)?;
        let mut answer = Vec::new();
        if self.from.read_until(b'\n', &mut answer).map_err(failed)? == 0 {
            return Err(Failure::error("stream-decoder: EOF"));
        }
        let answer = String::from_utf8_lossy(&answer).trim_end_matches('\n').to_owned();
        let parts: Vec<&str> = answer.split('|').collect();
        Ok(match parts.as_slice() {
            [status, text] => ((*status).to_owned(), (*text).to_owned()),
            [text] => {
                let status = "decoder output format is not right, print output anyway";
                (status.to_owned(), (*text).to_owned())
            }
            [status, rest @ ..] => {
                let warning = "(*WARNING: data might contain deliminator used by etcd-dump-logs)";
                (format!("{status}{warning}"), rest.concat())
            }
            [] => (String::new(), String::new()),
        })
    }

    /// Ends the program, and prints its standard error.
    pub(super) fn end(mut self, run: &mut Context<'_>) -> Result<(), Failure> {
        drop(self.stdin);
        let mut output = String::new();
        if let Some(mut errors) = self.child.stderr.take() {
            // Unreadable error output is dropped.
            let _ = errors.read_to_string(&mut output);
        }
        let status = self.child.wait().map_err(to_failure)?;
        if !output.is_empty() {
            run.print_error(&format!("decoder stderr: {output}"));
        }
        match status.success() {
            true => Ok(()),
            false => Err(Failure::error(format!("stream-decoder: {status}"))),
        }
    }
}
