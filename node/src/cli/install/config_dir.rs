//! Removes a node's settings from its configuration directory, where administrators also keep files such as keyrings.

use std::fs;
use std::io;
use std::path::Path;

use crate::cli::login::LoginPaths;

/// Removes the configuration files in `dir`, the secrets that `imirror login` has saved, and `token_file` if it is next
/// to a configuration file. Directories that are then empty are removed too.
pub(super) fn remove(dir: &Path, token_file: Option<&Path>) -> io::Result<()> {
    // The target of a link can be shared with other machines.
    if dir.is_symlink() {
        return fs::remove_file(dir);
    }
    if !dir.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let is_drop_in = dir.ends_with("conf.d") && path.extension().is_some_and(|it| it == "toml");
        let is_setting = is_drop_in || path.ends_with("imirror.toml") || token_file == Some(path.as_path());
        if path.ends_with("conf.d") {
            remove(&path, token_file)?;
        } else if is_setting && !path.is_dir() {
            LoginPaths::of_section(&path).map_or(Ok(()), |login| login.remove_urls())?;
            fs::remove_file(&path)?;
        }
    }
    // This fails if the directory has other files or is a mount point, which the caller reports.
    let _ = fs::remove_dir(dir);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_and_token_are_removed_and_other_files_remain() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let own = ["imirror.toml", "conf.d/a.toml", "secret", "conf.d/login-b.toml", "logins/b"];
        let foreign = ["vendor.gpg", "other.toml", "conf.d/notes"];
        fs::create_dir(dir.join("conf.d")).unwrap();
        fs::create_dir(dir.join("logins")).unwrap();
        for name in own.iter().chain(&foreign) {
            fs::write(dir.join(name), "").unwrap();
        }
        remove(dir, Some(dir.join("secret").as_path())).unwrap();
        assert_eq!(own.map(|name| dir.join(name).exists()), [false; 5]);
        assert_eq!(foreign.map(|name| dir.join(name).exists()), [true; 3]);
    }

    #[test]
    fn linked_drop_in_directory_keeps_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let shared = tempfile::tempdir().unwrap();
        fs::write(shared.path().join("a.toml"), "").unwrap();
        std::os::unix::fs::symlink(shared.path(), dir.path().join("conf.d")).unwrap();
        remove(dir.path(), None).unwrap();
        assert!(!dir.path().exists() && shared.path().join("a.toml").exists());
    }
}
