//! Keeps a node from overwriting other people's files in `state_dir`.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use crate::os::data_dirs::STATE_FILE_NAMES;

/// Fails if no node has used `dir`, and it has a file with a name that a node writes, such as `history`.
pub(super) fn check_for_foreign_files(dir: &Path) -> anyhow::Result<()> {
    // A node writes its keys before its other files. Either key file can be deleted to get a new key. Site keys are
    // random bytes, and so never text.
    let has_site_keys = fs::read(dir.join("site.keys")).is_ok_and(|keys| str::from_utf8(&keys).is_err());
    if dir.join("node.key").exists() || has_site_keys {
        return Ok(());
    }
    for name in STATE_FILE_NAMES {
        let path = dir.join(name);
        let has_data = fs::metadata(&path).is_ok_and(|file| file.is_file() && file.len() > 0);
        // `imirror join` writes these two files before the first start. A start never replaces a token.
        let is_from_join = *name == "token" || (*name == "peers" && has_only_addresses(&path));
        anyhow::ensure!(
            !has_data || is_from_join,
            "{} is not the state directory of a node, and a node there would overwrite files such as {}. Move those \
             files away, or set `state_dir` to an empty directory",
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
        assert!(!is_accepted_with("site.keys", "text"));
        fs::write(dir.path().join("site.keys"), [0xff; 32]).unwrap();
        assert!(check_for_foreign_files(dir.path()).is_ok());
    }
}
