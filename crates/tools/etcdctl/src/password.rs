//! Reads passwords from a terminal without echo, or from a pipe.

use std::io::{BufRead as _, Read as _, Write as _};
use std::os::fd::AsFd;

use mainstay_env_os::BlockingStream;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::error::EtcdctlError;

/// Keeps terminal echo disabled until it is dropped.
struct NoEchoGuard<'a, F: AsFd> {
    terminal: &'a F,
    original_settings: Termios,
}

impl<'a, F: AsFd> NoEchoGuard<'a, F> {
    /// Disables echo. Returns `None` if the file descriptor is not a terminal.
    fn new(terminal: &'a F) -> Option<Self> {
        let original_settings = tcgetattr(terminal).ok()?;

        let mut no_echo_settings = original_settings.clone();
        no_echo_settings.local_modes &= !LocalModes::ECHO;
        no_echo_settings.local_modes |= LocalModes::ECHONL;
        // Like upstream, read the password even if echo cannot be disabled.
        let _ = tcsetattr(terminal, OptionalActions::Now, &no_echo_settings);

        Some(NoEchoGuard { terminal, original_settings })
    }
}

impl<F: AsFd> Drop for NoEchoGuard<'_, F> {
    fn drop(&mut self) {
        // If the terminal has been closed, there is nothing to restore.
        let _ = tcsetattr(self.terminal, OptionalActions::Now, &self.original_settings);
    }
}

/// Prints `prompt` and reads a password from standard input, without echo if it is a terminal.
///
/// # Errors
/// Fails on an I/O error, or if standard input is at its end.
pub(crate) fn read_password(prompt: &str) -> std::io::Result<String> {
    let stdin = std::io::stdin();
    let mut stdout = std::io::stdout();
    stdout.write_all(prompt.as_bytes())?;
    stdout.flush()?;

    let echo_guard = NoEchoGuard::new(&stdin);
    let mut line = String::new();
    let read_result = stdin.lock().read_line(&mut line);
    drop(echo_guard);

    match read_result? {
        0 => Err(std::io::Error::other("EOF")),
        _ => Ok(line.trim_end_matches(['\r', '\n']).to_owned()),
    }
}

/// Prompts for a new password and its confirmation.
pub(crate) fn read_new_password(user: &str) -> Result<String, EtcdctlError> {
    let prompt_for_password = |prompt: &str| {
        read_password(prompt)
            .map_err(|error| EtcdctlError::bad_args(format!("failed to ask password: {error}")))
    };

    let password = prompt_for_password(&format!("Password of {user}: "))?;
    if password.is_empty() {
        return Err(EtcdctlError::bad_args("empty password"));
    }

    let confirmation =
        prompt_for_password(&format!("Type password of {user} again for confirmation: "))?;
    if password != confirmation {
        return Err(EtcdctlError::bad_args("given passwords are different"));
    }
    Ok(password)
}

/// Reads the first word of standard input, which is the password with `--interactive=false`.
pub(crate) fn read_first_word() -> String {
    let mut word = Vec::new();
    for byte in BlockingStream(std::io::stdin().lock()).bytes() {
        match byte {
            Ok(b' ' | b'\t' | b'\r') if word.is_empty() => {}
            Ok(byte) if !byte.is_ascii_whitespace() => word.push(byte),
            Ok(_) | Err(_) => break,
        }
    }
    String::from_utf8_lossy(&word).into_owned()
}
