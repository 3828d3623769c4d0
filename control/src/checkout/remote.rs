//! Resolves the URLs that a repository names, and decides which of them receive its credential.

use orca_model::git::repo::{Repo, RepoError, Scheme};

/// The two parts of a repository's URL.
#[derive(Debug, Clone, Copy)]
pub struct UrlParts<'a> {
    /// The scheme, user, host and port, with the separator before the path.
    pub origin: &'a str,
    pub path: &'a str,
}

impl<'a> UrlParts<'a> {
    pub fn new(repo: &'a Repo) -> UrlParts<'a> {
        let url = repo.as_str().trim_end_matches('/');
        let separator = match url.split_once("://") {
            Some((scheme, rest)) => rest.find('/').map(|index| scheme.len() + "://".len() + index),
            None => url.find(':'),
        };
        let (origin, path) = url.split_at(separator.map_or(0, |index| index + 1));
        UrlParts { origin, path }
    }
}

/// Whether a credential of one repository may be sent to the other.
pub fn has_same_origin(first: &Repo, second: &Repo) -> bool {
    first.scheme() == second.scheme() && first.host() == second.host() && first.port() == second.port()
}

/// The repository of a submodule of `parent`. `root` is the repository that has the credential.
pub fn resolve_submodule_url(root: &Repo, parent: &Repo, url: &str) -> Result<Repo, RepoError> {
    let repo = if url.starts_with("./") || url.starts_with("../") {
        resolve_relative_url(parent, url)?
    } else if url.contains(':') {
        url.parse()?
    } else {
        // For Git, `owner/name` is a local path.
        return Err(RepoError::Malformed(url.to_owned()));
    };

    // The credential has the protocol of `root`, and the server's own SSH keys must not be offered to another host.
    let path = UrlParts::new(&repo).path.trim_start_matches('/');
    let is_ssh = repo.scheme() == Scheme::Ssh;
    if repo.host() == root.host() && is_ssh != (root.scheme() == Scheme::Ssh) {
        format!("{}{path}", UrlParts::new(root).origin).parse()
    } else if is_ssh && !has_same_origin(root, &repo) {
        format!("https://{}/{path}", repo.host()).parse()
    } else {
        Ok(repo)
    }
}

/// As in Git, the parent's URL counts as a directory.
fn resolve_relative_url(parent: &Repo, url: &str) -> Result<Repo, RepoError> {
    let UrlParts { origin, path } = UrlParts::new(parent);
    let mut names: Vec<&str> = path.split('/').collect();
    for name in url.split('/') {
        match name {
            "" | "." => {}
            ".." if names.is_empty() => return Err(RepoError::Malformed(url.to_owned())),
            ".." => names.truncate(names.len() - 1),
            _ => names.push(name),
        }
    }
    format!("{origin}{}", names.join("/")).parse()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_submodule_uses_ssh_only_with_the_host_of_its_repository() {
        for (root, url, expected) in [
            ("https://a.test/org/app.git", "../lib.git", Some("https://a.test/org/lib.git")),
            ("https://a.test/org/app/", "../../other/./lib", Some("https://a.test/other/lib")),
            ("git@a.test:org/app.git", "../lib.git", Some("git@a.test:org/lib.git")),
            ("https://a.test:8443/org/app", "git@a.test:org/lib.git", Some("https://a.test:8443/org/lib.git")),
            ("ssh://git@a.test:2222/org/app", "https://a.test/org/lib", Some("ssh://git@a.test:2222/org/lib")),
            ("git@a.test:org/app.git", "git@b.test:org/lib.git", Some("https://b.test/org/lib.git")),
            ("https://a.test/org/app", "../../../b.test/lib", None),
            ("https://a.test/org/app", "org/lib", None),
            ("https://a.test/org/app", "file:///srv/lib", None),
        ] {
            let root: Repo = root.parse().unwrap();
            let resolved = resolve_submodule_url(&root, &root, url).ok();
            assert_eq!(resolved.as_ref().map(Repo::as_str), expected, "{url}");
        }
    }
}
