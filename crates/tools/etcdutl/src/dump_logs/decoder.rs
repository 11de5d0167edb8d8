//! Runs the external command given with `--stream-decoder`. It receives one line of hexadecimal
//! per entry and responds with `STATUS|TEXT`.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use crate::data_dir::to_failure;
use crate::{EtcdutlContext, EtcdutlFailure};

/// A running `--stream-decoder` process.
pub(super) struct StreamDecoder {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl StreamDecoder {
    /// Spawns `command`, whose arguments are separated by spaces.
    pub(super) fn start(command: &OsStr) -> Result<StreamDecoder, EtcdutlFailure> {
        let mut words = command.as_bytes().split(|byte| *byte == b' ').map(OsStr::from_bytes);
        let mut decoder = Command::new(words.next().unwrap_or_default());
        decoder.args(words).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = mainstay_env_os::spawn_child(&mut decoder).map_err(|error| {
            to_failure(format!("stream-decoder {}: {error}", command.display()))
        })?;

        let stdin = child.stdin.take().expect("stdin is piped");
        let stdout = BufReader::new(child.stdout.take().expect("stdout is piped"));
        Ok(StreamDecoder { child, stdin, stdout })
    }

    /// Sends the data of one entry to the decoder and returns the status and the decoded text.
    pub(super) fn decode(&mut self, data: &[u8]) -> Result<(String, String), EtcdutlFailure> {
        let mut request = String::with_capacity(2 * data.len() + 1);
        for byte in data {
            // Writing to a String cannot fail.
            let _ = write!(request, "{byte:02x}");
        }
        request.push('\n');

        let map_io_error = |error: std::io::Error| to_failure(format!("stream-decoder: {error}"));
        self.stdin.write_all(request.as_bytes()).map_err(map_io_error)?;
        self.stdin.flush().map_err(map_io_error)?;

        let mut response = Vec::new();
        if self.stdout.read_until(b'\n', &mut response).map_err(map_io_error)? == 0 {
            return Err(EtcdutlFailure::error("stream-decoder: EOF"));
        }

        let response = String::from_utf8_lossy(&response).trim_end_matches('\n').to_owned();
        let parts: Vec<&str> = response.split('|').collect();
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

    /// Closes the decoder's input, waits for it to exit, and prints its standard error.
    pub(super) fn finish(mut self, context: &mut EtcdutlContext<'_>) -> Result<(), EtcdutlFailure> {
        drop(self.stdin);
        let mut error_output = String::new();
        if let Some(mut stderr) = self.child.stderr.take() {
            // Unreadable error output is dropped.
            let _ = stderr.read_to_string(&mut error_output);
        }

        let status = self.child.wait().map_err(to_failure)?;
        if !error_output.is_empty() {
            context.print_error(&format!("decoder stderr: {error_output}"));
        }
        if status.success() {
            Ok(())
        } else {
            Err(EtcdutlFailure::error(format!("stream-decoder: {status}")))
        }
    }
}
