//! The message that is shown once after a cluster has been bootstrapped or restored.

use std::io::{self, IsTerminal as _};

use orca_client::context::{Credential, save_bootstrap_context};
use orca_client::output::Output;
use orca_control::{BootstrapInfo, Layout};
use orca_wire::identity::file as private_file;
use zeroize::Zeroizing;

use super::Server;

/// Shows the admin token once, and names the key file to back up.
pub fn show_bootstrap_info(server: &Server, info: &BootstrapInfo, output: &Output) {
    let has_access = show_credentials(server, info, output);
    // Otherwise the next start shows the message again.
    if has_access && let Err(error) = info.mark_displayed() {
        output.print_to_stderr(&format!("  the next start will show this again: {error}\n"));
    }
}

/// Returns whether the operator now has access to the cluster.
fn show_credentials(server: &Server, info: &BootstrapInfo, output: &Output) -> bool {
    let name = info.name.as_str();
    let verb = if info.is_restored { "restored" } else { "bootstrapped" };
    output.print_to_stderr(&format!("cluster `{name}` {verb} in {}\n", server.data_dir.display()));

    match save_bootstrap_context(name, server.address().into_iter().collect(), Credential::Identity(&info.user)) {
        Ok(contexts) => {
            output.print_to_stderr(&format!("  credentials for this user are saved in {}\n", contexts.display()))
        }
        // A service may have no home directory. The cluster still exists, and the token below grants access.
        Err(failure) => {
            output.print_to_stderr(&format!("  credentials for this user could not be saved: {}\n", failure.message))
        }
    }

    if let Some(key) = &info.unseal_key {
        output.print_to_stderr(&format!(
            "  keep a copy of {}: without it the secrets in a backup cannot be decrypted\n",
            key.display()
        ));
    }

    if io::stderr().is_terminal() {
        output.print_to_stderr(&format!("  admin token, shown only once: {}\n", *info.token));
        return true;
    }

    // The output may be unattended, and a printed token would remain in a journal where other users could find it.
    let file = Layout::new(&server.data_dir).admin_dir().join("token");
    let text = Zeroizing::new(format!("{}\n", *info.token));
    match private_file::replace(&file, text.as_bytes()) {
        Ok(()) => output.print_to_stderr(&format!("  admin token: saved in {}\n", file.display())),
        Err(error) => output.print_to_stderr(&format!("  admin token could not be saved: {error}\n")),
    }
    file.exists()
}
