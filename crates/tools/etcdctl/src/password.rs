//! Reads passwords from a terminal without echo, or from a pipe.

use std::io::{BufRead as _, Read as _, Write as _};
use std::os::fd::AsFd;

use mainstay_env_os::Blocking;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::error::Failure;

/// Restores the terminal's echo when it is dropped.
struct EchoOff<'a, F: AsFd>(&'a F, rustix::termios::Termios);

impl<F: AsFd> Drop for EchoOff<'_, F> {
    fn drop(&mut self) {
        // A terminal that is closed has no echo to restore.
        let _ = tcsetattr(self.0, OptionalActions::Now, &self.1);
    }
}

/// Prompts for a password on the terminal, without echo. Without a terminal, a line of standard
/// input is read.
///
/// # Errors
/// Reading failed, for this reason.
pub(crate) fn read_password(prompt: &str) -> std::io::Result<String> {
    let stdin = std::io::stdin();
    let mut out = std::io::stdout();
    out.write_all(prompt.as_bytes())?;
    out.flush()?;
    let modes = tcgetattr(&stdin).ok();
    let hidden = modes.map(|modes| {
        let mut quiet = modes.clone();
        quiet.local_modes &= !LocalModes::ECHO;
        quiet.local_modes |= LocalModes::ECHONL;
        // If echo cannot be turned off, prompt all the same, as etcdctl does.
        let _ = tcsetattr(&stdin, OptionalActions::Now, &quiet);
        EchoOff(&stdin, modes)
    });
    let mut line = String::new();
    let read = stdin.lock().read_line(&mut line);
    drop(hidden);
    match read? {
        0 => Err(std::io::Error::other("EOF")),
        _ => Ok(line.trim_end_matches(['\r', '\n']).to_owned()),
    }
}

/// Prompts for a new password twice.
pub(crate) fn read_new_password(user: &str) -> Result<String, Failure> {
    let asked = |prompt: &str| {
        read_password(prompt)
            .map_err(|why| Failure::bad_args(format!("failed to ask password: {why}")))
    };
    let password = asked(&format!("Password of {user}: "))?;
    if password.is_empty() {
        return Err(Failure::bad_args("empty password"));
    }
    let again = asked(&format!("Type password of {user} again for confirmation: "))?;
    if password != again {
        return Err(Failure::bad_args("given passwords are different"));
    }
    Ok(password)
}

/// Returns the first word of standard input (`--interactive=false`).
pub(crate) fn first_word() -> String {
    let mut word = Vec::new();
    for byte in Blocking(std::io::stdin().lock()).bytes() {
        match byte {
            Ok(b' ' | b'\t' | b'\r') if word.is_empty() => {}
            Ok(byte) if !byte.is_ascii_whitespace() => word.push(byte),
            Ok(_) | Err(_) => break,
        }
    }
    String::from_utf8_lossy(&word).into_owned()
}
