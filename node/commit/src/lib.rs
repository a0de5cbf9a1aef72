//! Finds the commit from which imirror is built.
//!
//! This is a macro instead of a build script, because cargo recompiles a package's library whenever the output of its
//! build script changes. Only `main.rs` uses the macro, so a new commit recompiles only that file.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

/// The file into which `git archive` writes the commit, relative to the workspace. See `.gitattributes`.
const ARCHIVED_COMMIT_FILE: &str = "node/commit/archived-commit";

/// The number of hexadecimal digits to which a commit is abbreviated.
const COMMIT_DIGITS: usize = 8;

/// Expands to the abbreviated commit as an `Option<&'static str>`. The commit comes from the environment variable
/// `IMIRROR_COMMIT`, or else from `git archive`, or else from the Git repository. Uncommitted changes are ignored.
#[proc_macro]
pub fn source_commit(_: TokenStream) -> TokenStream {
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let workspace = package.parent().unwrap_or(&package);
    let commit = match std::env::var("IMIRROR_COMMIT").ok().filter(|given| !given.is_empty()) {
        Some(given) if abbreviate(&given).is_none() => {
            let error =
                format!("IMIRROR_COMMIT must have at least {COMMIT_DIGITS} hexadecimal digits, and nothing else");
            return format!("compile_error!({error:?})").parse().unwrap_or_default();
        }
        Some(given) => abbreviate(&given),
        None => find_commit(workspace),
    };
    // Cargo recompiles a crate when a file that the crate includes, or a variable that it reads, has changed.
    let includes: String = files_that_change_with_the_commit(workspace)
        .iter()
        .filter_map(|path| Some(format!("const _: &[u8] = include_bytes!({:?});", path.to_str()?)))
        .collect();
    format!("{{ {includes} const _: Option<&str> = option_env!(\"IMIRROR_COMMIT\"); {commit:?} }}")
        .parse()
        .unwrap_or_default()
}

fn find_commit(workspace: &Path) -> Option<String> {
    let archived = fs::read_to_string(workspace.join(ARCHIVED_COMMIT_FILE)).ok();
    let sources = [archived, run_git(workspace, &["rev-parse", "HEAD"]), read_head_without_git(workspace)];
    sources.iter().flatten().find_map(|commit| abbreviate(commit))
}

/// Reads the commit of a fresh clone. `cargo install --git` makes such a clone even if Git is not installed.
fn read_head_without_git(workspace: &Path) -> Option<String> {
    let read = |name: &str| fs::read_to_string(workspace.join(".git").join(name.trim())).ok();
    let head = read("HEAD")?;
    head.strip_prefix("ref: ").map_or(Some(head.clone()), read)
}

/// Returns the existing files of which at least one changes with each commit or checkout.
fn files_that_change_with_the_commit(workspace: &Path) -> Vec<PathBuf> {
    let branch = run_git(workspace, &["symbolic-ref", "--quiet", "HEAD"]);
    // A branch has no file of its own while it is packed, or in a repository in the reftable format.
    let names = ["HEAD", "logs/HEAD", "reftable/tables.list"].into_iter().chain(branch.as_deref());
    let git_files = names.filter_map(|name| run_git(workspace, &["rev-parse", "--git-path", name]));
    git_files.chain([ARCHIVED_COMMIT_FILE.into()]).map(|path| workspace.join(path)).filter(|it| it.is_file()).collect()
}

/// Returns the output of a successful Git command. The repository is named explicitly, so that Git does not use an
/// unrelated repository in a parent directory.
fn run_git(workspace: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--git-dir=.git").args(arguments).current_dir(workspace).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns the first digits of `commit`, or `None` if it is not a commit hash.
fn abbreviate(commit: &str) -> Option<String> {
    let commit = commit.trim();
    commit.get(..COMMIT_DIGITS).filter(|_| commit.bytes().all(|byte| byte.is_ascii_hexdigit())).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(directory: &Path, script: &str) -> String {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(directory).env("GIT_CONFIG_GLOBAL", "/dev/null");
        let output = shell.output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Makes a commit, and returns its abbreviated hash.
    fn commit(repository: &Path) -> Option<String> {
        let script = "git add -A; git -c user.name=a -c user.email=a@example.org commit -q --allow-empty -m a";
        Some(shell(repository, &format!("{script}; git rev-parse HEAD | cut -c 1-8")))
    }

    fn new_repository() -> tempfile::TempDir {
        let repository = tempfile::tempdir().unwrap();
        shell(repository.path(), "git init -q; mkdir -p node/commit; echo '$Format:%H$' >node/commit/archived-commit");
        fs::write(repository.path().join(".gitattributes"), include_str!("../../../.gitattributes")).unwrap();
        repository
    }

    #[test]
    fn commit_is_found_in_a_clone_a_worktree_and_an_archive_but_not_in_a_plain_copy() {
        let repository = new_repository();
        let root = repository.path();
        assert_eq!(find_commit(root), None);
        let first = commit(root);
        assert_eq!(read_head_without_git(root).as_deref().and_then(abbreviate), first);
        let second = commit(root);
        shell(root, "git worktree add -q tree HEAD~; mkdir archive copy; git archive HEAD~ | tar -xC archive");
        shell(root, "cp -r node copy; git pack-refs --all");
        let found = ["", "tree", "archive", "copy"].map(|directory| find_commit(&root.join(directory)));
        assert_eq!(found, [second, first.clone(), first, None]);
    }

    #[test]
    fn new_commit_changes_a_watched_file_even_if_the_branch_is_packed() {
        let repository = new_repository();
        commit(repository.path());
        shell(repository.path(), "git pack-refs --all");
        let watched = files_that_change_with_the_commit(repository.path());
        let contents = || watched.iter().map(|path| fs::read(path).unwrap()).collect::<Vec<_>>();
        let before = contents();
        commit(repository.path());
        assert_ne!(contents(), before);
    }
}
