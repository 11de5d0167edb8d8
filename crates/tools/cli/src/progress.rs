//! Progress lines on standard error. Nothing is printed unless that is a terminal.

use std::borrow::Cow;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};

/// Returns a bar for work on `total` bytes. Dropping it clears the line.
pub fn bytes(what: &'static str, total: u64, to: ProgressDrawTarget) -> ProgressBar {
    let template = "{msg} {wide_bar} {decimal_bytes:>9} of {decimal_total_bytes} ({percent}%)";
    with_style(ProgressBar::with_draw_target(Some(total), to), template).with_message(what)
}

/// Returns a bar whose position is a percentage. Dropping it clears the line.
pub fn percent() -> ProgressBar {
    with_style(ProgressBar::new(100), "{wide_bar} {percent:>3}%")
}

/// Returns a line for a wait of unknown length. Dropping it clears the line.
pub fn wait(what: impl Into<Cow<'static, str>>) -> ProgressBar {
    let line = with_style(ProgressBar::new_spinner(), "{spinner} {msg} ({elapsed})");
    let line = line.with_message(what);
    line.enable_steady_tick(Duration::from_millis(200));
    line
}

fn with_style(bar: ProgressBar, template: &'static str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    bar.with_style(style).with_finish(ProgressFinish::AndClear)
}
