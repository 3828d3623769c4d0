//! The Git host of the manual, with one empty repository. It sends a delivery to each webhook that a page has created.

use std::fs;
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::serve_git;

/// The URL under which the pages know the host.
pub const PAGE_URL: &str = "https://git.example.com";
const REPOSITORY: &str = "ops/infra.git";
/// The file in the repository with the URL and the secret of a webhook on each line.
const WEBHOOKS_FILE: &str = "webhooks";

const POST_RECEIVE: &str = r#"#!/bin/sh
[ -f webhooks ] || exit 0
while read -r _ after ref; do
    body=$(jq -nc --arg ref "$ref" --arg after "$after" '{ref: $ref, after: $after}')
    while read -r url secret; do
        hmac=$(printf %s "$body" | openssl dgst -sha256 -hmac "$secret" -r | cut -d ' ' -f 1)
        curl --silent --insecure -o /dev/null -H "X-Signature-256: sha256=$hmac" --json "$body" "$url"
    done <webhooks
done
"#;

pub struct GitHost {
    pub address: Ipv4Addr,
    pub url: String,
    repository: PathBuf,
}

impl GitHost {
    /// Also configures Git on the workstation, which pushes to the directory of the repository.
    pub fn start(address: Ipv4Addr, home: &Path) -> GitHost {
        let root = home.join("git-host");
        let repository = root.join(REPOSITORY);
        assert!(Command::new("git").args(["init", "--quiet", "--bare"]).arg(&repository).status().unwrap().success());
        let hook = repository.join("hooks/post-receive");
        fs::create_dir_all(repository.join("hooks")).unwrap();
        fs::write(&hook, POST_RECEIVE).unwrap();
        fs::set_permissions(hook, fs::Permissions::from_mode(0o755)).unwrap();

        let listener = TcpListener::bind((address, 0)).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let config = format!(
            "[user]\nname = you\nemail = you@example.com\n[url \"{}\"]\npushInsteadOf = {url}\n",
            root.display()
        );
        fs::write(home.join(".gitconfig"), config).unwrap();
        serve_git(listener, root, |_, _, _, _| 404);
        GitHost { address, url, repository }
    }

    /// Enters the URL and the secret in the settings of the repository, if this is the output of `orca webhooks add`.
    pub fn configure_webhook(&self, output: &[String]) {
        let value = |label: &str| output.iter().find_map(|line| Some(line.strip_prefix(label)?.trim()));
        if let Some((url, secret)) = value("  URL ").zip(value("  Secret ")) {
            let mut options = fs::OpenOptions::new();
            writeln!(
                options.create(true).append(true).open(self.repository.join(WEBHOOKS_FILE)).unwrap(),
                "{url} {secret}"
            )
            .unwrap();
        }
    }
}
