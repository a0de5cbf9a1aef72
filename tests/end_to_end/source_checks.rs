//! Source checks that the compiler does not make: the shape of the tests, names in the documents, and forbidden words.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use imirror_tests::node::imirror_binary;
use imirror_tests::source_tree::{
    backticked_words, code_lines, fenced_blocks, files_under, read_source, rust_sources, workspace_root,
};
use imirror_web::setup;

/// The problems found, one per line.
#[derive(Default)]
struct Findings(Vec<String>);

impl Findings {
    fn report_unless(&mut self, is_valid: bool, describe: impl FnOnce() -> String) {
        if !is_valid {
            self.0.push(describe());
        }
    }

    fn assert_empty(self) {
        assert!(self.0.is_empty(), "\n{}", self.0.join("\n"));
    }
}

fn is_snake_case_name(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
}

/// Returns whether `text` contains `word` as a whole word.
fn has_word(text: &str, word: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(word)
        .any(|(at, _)| !text[..at].ends_with(is_part) && !text[at + word.len()..].starts_with(is_part))
}

#[test]
fn download_engine_knows_nothing_about_fetches_and_repositories() {
    let mut findings = Findings::default();
    for (path, text) in rust_sources("node/fetch/src/download") {
        for (number, line) in code_lines(&path, &text) {
            let is_independent =
                !["crate::", "imirror_content::repository", "super::super"].iter().any(|name| line.contains(name));
            findings.report_unless(is_independent, || format!("{}:{number}: {}", path.display(), line.trim()));
        }
    }
    findings.assert_empty();
}

#[test]
fn test_subjects_do_not_import_from_each_other() {
    let program = read_source("tests/end_to_end/main.rs");
    let subjects: Vec<&str> = program.lines().filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';')).collect();
    assert!(!subjects.is_empty());
    let mut findings = Findings::default();
    for (path, text) in rust_sources("tests/end_to_end") {
        let own_subject = path.iter().nth(2).unwrap().to_str().unwrap().trim_end_matches(".rs");
        for subject in subjects.iter().filter(|subject| **subject != own_subject) {
            let imports = ["crate", "super"].iter().any(|prefix| has_word(&text, &format!("{prefix}::{subject}")));
            findings.report_unless(!imports, || {
                format!("{} imports from `{subject}`. Move the shared code to tests/src", path.display())
            });
        }
    }
    findings.assert_empty();
}

/// Other modules can reach a module's public items, and its children can also reach its private items. A fixture can
/// have tests of its own in a nested `mod tests`.
#[test]
fn modules_with_tests_are_not_imported() {
    const REMEDY: &str = "Move the shared code to tests/src, or to a module without tests";
    let files = rust_sources("tests/end_to_end");
    let has_tests = |text: &str| text.lines().any(|line| line == "#[test]" || line.starts_with("#[tokio::test"));
    let mut findings = Findings::default();
    for (path, text) in &files {
        let module = if path.ends_with("mod.rs") { path.parent().unwrap() } else { path };
        let dir = module.parent().unwrap();
        let parent = files.get(&dir.join("mod.rs")).or(files.get(&dir.with_extension("rs")));
        let parent_with_tests = parent.filter(|parent| has_tests(parent));
        let is_test_module = has_tests(text);

        for (number, line) in code_lines(path, text) {
            let place = || format!("{}:{number}", path.display());
            let is_exported = is_test_module && (line.starts_with("pub ") || line.starts_with("pub("));
            findings.report_unless(!is_exported, || format!("{}: a module with tests exports this. {REMEDY}", place()));

            let Some(parent) = parent_with_tests else { continue };
            for rest in line.split("super::").skip(1) {
                let name = rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap();
                let is_sibling = has_word(parent, &format!("mod {name};"));
                findings.report_unless(is_sibling, || format!("{}: the parent module has tests. {REMEDY}", place()));
            }
        }
    }
    findings.assert_empty();
}

#[test]
fn every_rust_file_is_declared_as_a_module() {
    let mut findings = Findings::default();
    let crate_roots = ["lib.rs", "main.rs"];
    let libraries = files_under(".", |path| path.ends_with("src/lib.rs"));
    let dirs = libraries.keys().map(|path| path.parent().unwrap().to_str().unwrap());
    for dir in dirs.chain(["tests/end_to_end"]) {
        let files = rust_sources(dir);
        for path in files.keys() {
            let relative_path = path.strip_prefix(dir).unwrap();
            if crate_roots.iter().any(|root| relative_path == Path::new(root)) {
                continue;
            }
            // `a/b.rs` and `a/b/mod.rs` are declared in `a.rs` or `a/mod.rs`. Top-level modules are declared in a crate
            // root.
            let module =
                if relative_path.ends_with("mod.rs") { relative_path.parent().unwrap() } else { relative_path };
            let parent_dir = module.parent().unwrap();
            let name = module.file_stem().unwrap().to_str().unwrap();
            let declared_by: Vec<PathBuf> = if parent_dir.as_os_str().is_empty() {
                crate_roots.iter().map(|root| Path::new(dir).join(root)).collect()
            } else {
                vec![
                    Path::new(dir).join(parent_dir.with_extension("rs")),
                    Path::new(dir).join(parent_dir).join("mod.rs"),
                ]
            };
            let declares = |text: &String| text.lines().any(|line| line.trim().ends_with(&format!("mod {name};")));
            let declared = declared_by.iter().filter_map(|path| files.get(path)).any(declares);
            findings.report_unless(declared, || format!("{}: no module declares it", path.display()));
        }
    }
    findings.assert_empty();
}

#[test]
fn items_named_in_the_architecture_document_exist() {
    let text = read_source("ARCHITECTURE.md");
    let files = files_under(".", |_| true);
    let mut findings = Findings::default();
    for name in backticked_words(&text).map(str::trim) {
        // A path can omit its first directories.
        if name.ends_with(".rs") {
            let exists = files.keys().any(|path| path.ends_with(name));
            findings.report_unless(exists, || format!("there is no file `{name}`"));
        } else if name.ends_with('/') && !name.starts_with('/') {
            let exists = files.keys().flat_map(|path| path.ancestors()).any(|path| path.ends_with(name));
            findings.report_unless(exists, || format!("there is no directory `{name}`"));
        }
    }
    findings.assert_empty();
}

#[test]
fn sources_name_no_package_registry_or_local_path() {
    // The names are split so that this file does not match itself. Container registries are allowed, because client
    // settings name them.
    let registries = [
        ("crates", ".io"),
        ("pypi", ".org"),
        ("npmjs", ".com"),
        ("deb.debian", ".org"),
        ("archive.ubuntu", ".com"),
        ("fedoraproject", ".org"),
        ("archlinux", ".org"),
        ("alpinelinux", ".org"),
    ];
    let dirs = [("/ro", "ot/"), ("/wo", "rk/"), ("/ho", "me/")];
    let words: Vec<String> = registries.iter().chain(&dirs).map(|(a, b)| [*a, *b].concat()).collect();
    // A path under a home directory counts only if it names a specific user. Wildcards, hidden files and the example
    // name `user` are allowed, because the client setup searches home directories for tools.
    let is_named = |line: &str, word: &str| {
        let is_specific = |rest: &str| rest.starts_with(char::is_alphanumeric) && !rest.starts_with("user");
        let line = line.replace("registry.fedoraproject.org", "");
        line.split(word).skip(1).any(|rest| !word.ends_with('/') || is_specific(rest))
    };
    let mut findings = Findings::default();
    for (path, text) in files_under(".", |path| path.file_name().unwrap() != "Cargo.lock") {
        for (i, line) in text.lines().enumerate() {
            for word in words.iter().filter(|word| is_named(line, word)) {
                findings.report_unless(false, || format!("{}:{}: {word}", path.display(), i + 1));
            }
        }
    }
    findings.assert_empty();
}

/// Comments must state their reason instead of citing a numbered rule (the letter R and a number) from a document
/// outside this repository.
#[test]
fn comments_cite_no_numbered_rules_from_outside_the_repository() {
    let is_number = |word: &str| {
        let digits = word.strip_prefix('R').unwrap_or_default().trim_end_matches(|c: char| c.is_ascii_lowercase());
        !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit())
    };
    let mut findings = Findings::default();
    for (path, text) in ["node", "client", "protocol", "simulations", "tests"].into_iter().flat_map(rust_sources) {
        for (i, line) in text.lines().enumerate() {
            let Some((_, comment)) = line.split_once("//") else { continue };
            let found = comment.split(|c: char| !c.is_alphanumeric()).find(|word| is_number(word) || *word == "FAULTS");
            findings.report_unless(found.is_none(), || {
                format!("{}:{}: {}", path.display(), i + 1, found.unwrap_or_default())
            });
        }
    }
    findings.assert_empty();
}

/// Returns all documents, keyed by path from the repository root.
fn read_all_documents() -> BTreeMap<PathBuf, String> {
    let mut documents = files_under("docs", |path| path.extension().is_some_and(|extension| extension == "md"));
    // This page is generated from the help texts.
    documents.remove(Path::new("docs/reference/commands.md"));
    for name in [
        "README.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "PUBLISHING.md",
        "ARCHITECTURE.md",
        "client/BEHAVIOUR.md",
        "client/README.md",
        "deploy/README.md",
        "simulations/README.md",
        "tests/README.md",
    ] {
        documents.insert(name.into(), read_source(name));
    }
    documents
}

/// Returns the targets of the Markdown links and images in `text`.
fn link_targets(text: &str) -> impl Iterator<Item = &str> {
    text.split("](").skip(1).map(|rest| rest.split(')').next().unwrap())
}

/// mdBook omits a page that `SUMMARY.md` does not list, and copies nothing from outside `docs/`. It does not report the
/// links that break as a result.
#[test]
fn book_contains_every_page_and_every_link_target() {
    let book = workspace_root().join("docs").canonicalize().unwrap();
    let summary = read_source("docs/SUMMARY.md");
    let mut pages = files_under("docs", |path| path.extension().is_some_and(|extension| extension == "md"));
    pages.remove(Path::new("docs/SUMMARY.md"));
    let mut findings = Findings::default();
    for (path, text) in pages {
        let is_listed = link_targets(&summary).any(|page| path == Path::new("docs").join(page));
        findings.report_unless(is_listed, || format!("docs/SUMMARY.md does not list {}", path.display()));
        let directory = workspace_root().join(path.parent().unwrap());
        for link in link_targets(&text).filter(|link| !link.contains("://")) {
            let file = link.split('#').next().unwrap();
            // The book has no HTML pages under the names of these two files.
            let has_no_page = file.ends_with("README.md") || file.ends_with("SUMMARY.md");
            let is_in_book = directory.join(file).canonicalize().is_ok_and(|target| target.starts_with(&book));
            findings.report_unless(is_in_book && !has_no_page, || {
                format!("{}: the link to {link} would be broken in the book", path.display())
            });
        }
    }
    findings.assert_empty();
}

#[test]
fn documented_commands_and_examples_are_valid() {
    let mut findings = Findings::default();
    let mut commands = 0;
    let mut examples = 0;
    let dir = tempfile::tempdir().unwrap();
    for (path, text) in read_all_documents() {
        let path = path.display();
        let lines = text.lines().filter_map(|line| line.strip_prefix("    "));
        let lines = lines.chain(fenced_blocks(&text, "sh").into_iter().flat_map(str::lines));
        let prompted = text.lines().filter_map(|line| line.trim_start().strip_prefix("$ "));
        let lines = lines.chain(prompted).chain(backticked_words(&text));
        for command in lines.filter_map(|line| line.trim().trim_start_matches("sudo ").strip_prefix("imirror ")) {
            commands += 1;
            let subcommand = command.split_whitespace().next().unwrap();
            let help = Command::new(imirror_binary()).args([subcommand, "--help"]).output().unwrap();
            findings.report_unless(help.status.success(), || format!("{path}: there is no `imirror {subcommand}`"));
            let mut help = String::from_utf8(help.stdout).unwrap();
            // The flags can belong to a nested subcommand.
            if let Some(nested) = command.split_whitespace().nth(1).filter(|word| is_snake_case_name(word)) {
                let nested_help = Command::new(imirror_binary()).args([subcommand, nested, "--help"]).output().unwrap();
                help.push_str(&String::from_utf8(nested_help.stdout).unwrap());
            }
            let words = command.split(|c: char| c.is_whitespace() || "():|".contains(c));
            for flag in words.filter(|word| word.starts_with("--")) {
                findings
                    .report_unless(has_word(&help, flag), || format!("{path}: `imirror {subcommand}` has no {flag}"));
            }
        }
        for example in fenced_blocks(&text, "toml") {
            examples += 1;
            let file = dir.path().join("imirror.toml");
            std::fs::write(&file, example).unwrap();
            let check =
                Command::new(imirror_binary()).args(["config", "check", "--config"]).arg(&file).output().unwrap();
            findings.report_unless(check.status.success(), || {
                format!("{path}: its configuration is wrong: {}", String::from_utf8_lossy(&check.stderr))
            });
        }
        let document_dir = workspace_root().join(path.to_string()).parent().unwrap().to_owned();
        for link in link_targets(&text) {
            let (file, section) = link.split_once('#').unwrap_or((link, ""));
            findings.report_unless(link.contains("://") || document_dir.join(file).exists(), || {
                format!("{path}: it links to {link}")
            });
            if !section.is_empty() {
                let target = if file.is_empty() {
                    text.clone()
                } else {
                    std::fs::read_to_string(document_dir.join(file)).unwrap()
                };
                let is_kept_in_anchor = |c: &char| c.is_alphanumeric() || " -_".contains(*c);
                let anchor = |line: &str| {
                    let heading: String =
                        line.trim_start_matches('#').trim().chars().filter(is_kept_in_anchor).collect();
                    heading.to_lowercase().replace(' ', "-")
                };
                let exists = target.lines().any(|line| line.starts_with('#') && anchor(line) == section);
                findings.report_unless(exists, || format!("{path}: no section for {link}"));
            }
        }
    }
    // The documented settings for each family must match the binary's output.
    let clients = read_source("docs/clients.md");
    let rows = clients.lines().skip_while(|line| !line.starts_with("| family")).skip(2);
    let rows: Vec<&str> = rows.take_while(|line| line.starts_with('|')).collect();
    for row in &rows {
        let family = row.split('|').nth(1).unwrap().trim();
        let output =
            Command::new(imirror_binary()).args(["client-config", family, "--node", "NODE:3142"]).output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        for line in backticked_words(row) {
            findings.report_unless(output.contains(line), || {
                format!("docs/clients.md: `client-config {family}` does not say {line}")
            });
        }
    }
    assert_eq!(rows.len(), 5, "one row for each family");
    // The checksum and the key differ between builds and sites, so the documents show the commands with placeholders.
    let key_text = format!("imk_{}", "A".repeat(43));
    let key = key_text.parse().unwrap();
    let checked = setup::command_with_checksum_check("NODE:3142", None, key);
    let sha256 = checked.split(['"', ' ']).find(|word| word.len() == 64).unwrap();
    let checked = checked.replace(sha256, "SHA256").replace(&key_text, "KEY");
    let pinned = setup::setup_command("NODE:3142", key).replace(&key.curl_pin(), "sha256//PIN");
    for (path, line) in [("docs/clients.md", &checked), ("docs/clients.md", &pinned), ("README.md", &pinned)] {
        findings.report_unless(read_source(path).contains(line), || format!("{path} does not have the line {line}"));
    }
    assert!(commands >= 20 && examples >= 2, "{commands} commands and {examples} examples");
    findings.assert_empty();
}
