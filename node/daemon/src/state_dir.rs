//! Keeps a node from overwriting other people's files in `state_dir`.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use imirror_base::os::data_dirs::{STATE_FILE_NAMES, STATE_MARKER_NAME};
use imirror_cluster::identity::{has_node_key, write_private_file};
use imirror_cluster::site_keys::has_saved_key_of;
use imirror_protocol::token::Token;

/// Marks `dir` as a node's. Fails if no node has used it, and it has a file with a name that a node writes, such as
/// `history`.
pub(super) fn claim_state_dir(dir: &Path, token: Option<&Token>) -> anyhow::Result<()> {
    let marker = dir.join(STATE_MARKER_NAME);
    if marker.is_file() {
        return Ok(());
    }
    // Up to version 0.15.0, only the keys identify the directory. Either of them can have been deleted to get a new one.
    if !has_node_key(dir) && !token.is_some_and(|token| has_saved_key_of(dir, token)) {
        check_for_foreign_files(dir)?;
    }
    // A node also starts on a full or read-only disk, and its keys then identify the directory.
    let _ = write_private_file(&marker, &[]);
    Ok(())
}

fn check_for_foreign_files(dir: &Path) -> anyhow::Result<()> {
    for name in STATE_FILE_NAMES {
        let path = dir.join(name);
        let has_data = fs::metadata(&path).is_ok_and(|file| file.is_file() && file.len() > 0);
        // `imirror join` writes these two files before the first start. A start never replaces a token.
        let is_from_join = *name == "token" || (*name == "peers" && has_only_addresses(&path));
        anyhow::ensure!(
            !has_data || is_from_join,
            "{} is not the state directory of a node, and a node there would overwrite files such as {}. Move those \
             files away, or set `state_dir` to an empty directory. If a node has written them, create the empty file \
             {STATE_MARKER_NAME} there",
            dir.display(),
            path.display()
        );
    }
    Ok(())
}

fn has_only_addresses(path: &Path) -> bool {
    fs::read_to_string(path).is_ok_and(|text| text.lines().all(|line| line.parse::<SocketAddr>().is_ok()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_cluster::identity::Identity;
    use imirror_cluster::site_keys::SiteSigningKeys;

    #[test]
    fn state_files_are_accepted_only_from_a_node_or_a_join() {
        let dir = tempfile::tempdir().unwrap();
        let is_accepted_with = |name: &str, content: &str| {
            fs::write(dir.path().join(name), content).unwrap();
            check_for_foreign_files(dir.path()).is_ok()
        };
        assert!(is_accepted_with("notes", "text") && is_accepted_with("access.log", ""));
        assert!(!is_accepted_with("peers", "Ann\n"));
        assert!(is_accepted_with("peers", "192.0.2.1:3142\n") && is_accepted_with("token", "secret"));
        assert!(!is_accepted_with("history", "text"));
    }

    #[test]
    fn foreign_keys_do_not_identify_a_state_directory() {
        for name in ["site.keys", "node.key"] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join(name), [0xff; 32]).unwrap();
            assert!(claim_state_dir(dir.path(), Some(&Token::from_entropy([1; 20]))).is_err(), "{name}");
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn either_key_identifies_a_directory_and_its_marker_outlasts_both() {
        let token = Token::from_entropy([1; 20]);
        for name in ["site.keys", "node.key"] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("history"), "text").unwrap();
            if name == "site.keys" {
                SiteSigningKeys::load(dir.path(), &token).unwrap();
            } else {
                Identity::generate(dir.path(), &token).unwrap();
            }
            claim_state_dir(dir.path(), Some(&token)).unwrap();
            fs::remove_file(dir.path().join(name)).unwrap();
            claim_state_dir(dir.path(), None).unwrap();
        }
    }
}
