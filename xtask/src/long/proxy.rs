//! Tests the proxy with the programs that run behind it and in front of it. The scripts are in `tests/long/proxy`.
//! It also repeats the tests of the proxy, of reloads and of restarts with epoll, because by default they use io_uring.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::cargo::{cargo, run};
use crate::cluster::run_script;
use crate::packages::{ensure_machine_programs, ensure_package};
use crate::test::{ORCA_BINARY_VARIABLE, target};
use crate::{conda, docker, image};

pub fn test(root: &Path) -> Result<()> {
    ensure_machine_programs()?;
    ensure_package("openssl", "openssl")?;
    docker::ensure_engine()?;

    let output = root.join(target(root));
    let caddy = conda::program(&output.join("caddy"), "caddy", "caddy")?;
    let oauth2_proxy = conda::program(&output.join("oauth2-proxy"), "oauth2-proxy", "oauth2-proxy")?;
    image::build_proxy_peers(root, &[caddy, oauth2_proxy])?;
    let orca = super::orca_under_test(root, "it")?;

    let mut test = Command::new("python3");
    test.arg("-B").arg(root.join("tests/long/proxy/peers.py")).arg(std::env::current_exe()?);
    run_script(root, test.env(ORCA_BINARY_VARIABLE, &orca))?;

    test_with_epoll(root, &orca)
}

fn test_with_epoll(root: &Path, orca: &Path) -> Result<()> {
    image::build(root)?;

    for selection in [&["proxy::"][..], &["restart::", "crash::", "--test-threads=1"][..]] {
        let mut test = cargo(root, &["test", "--workspace", "--test", "it", "--", "--include-ignored"]);
        run(test.args(selection).env(ORCA_BINARY_VARIABLE, orca).env("ORCA_PROXY_IO", "epoll"))?;
    }
    Ok(())
}
