//! Programs that tests start, without the user's settings.

use std::process::Command;

/// `curl` without a proxy and without `~/.curlrc`.
pub fn curl() -> Command {
    let mut curl = Command::new("curl");
    // `--disable` has an effect only as the first argument.
    curl.args(["--disable", "--noproxy", "*"]);
    curl
}
