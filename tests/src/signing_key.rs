//! Signs repositories with a temporary GnuPG key.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::run_command;

/// The key that signs a repository.
pub struct SigningKey(TempDir);

impl SigningKey {
    pub fn new() -> Self {
        let home = TempDir::new().unwrap();
        let key = Self(home);
        run_command(key.gpg().args([
            "--passphrase",
            "",
            "--quick-generate-key",
            "Test <test@example.org>",
            "ed25519",
            "sign",
            "never",
        ]));
        let public = key.gpg().args(["--export"]).output().unwrap().stdout;
        std::fs::write(key.public_key_path(), public).unwrap();
        key
    }

    fn gpg(&self) -> Command {
        let mut gpg = Command::new("gpg");
        gpg.arg("--homedir").arg(self.0.path()).args(["--batch", "--quiet", "--yes", "--pinentry-mode", "loopback"]);
        gpg
    }

    /// Returns the GnuPG home directory that contains the secret key.
    pub fn home(&self) -> &Path {
        self.0.path()
    }

    pub fn public_key_path(&self) -> PathBuf {
        self.0.path().join("public.gpg")
    }

    /// Exports the public key in ASCII armour and returns its path.
    pub fn export_armoured_public_key(&self) -> PathBuf {
        let path = self.0.path().join("public.asc");
        std::fs::write(&path, self.gpg().args(["--armor", "--export"]).output().unwrap().stdout).unwrap();
        path
    }

    /// Returns a detached signature of `text`.
    pub fn sign_detached(&self, text: &str) -> Vec<u8> {
        let plain = self.0.path().join("text");
        let signature = self.0.path().join("text.sig");
        std::fs::write(&plain, text).unwrap();
        run_command(self.gpg().args(["--armor", "--output"]).arg(&signature).arg("--detach-sign").arg(&plain));
        std::fs::read(signature).unwrap()
    }

    /// Returns a detached signature of `text` in binary form.
    pub fn sign_detached_binary(&self, text: &str) -> Vec<u8> {
        let plain = self.0.path().join("text");
        let signature = self.0.path().join("text.bin");
        std::fs::write(&plain, text).unwrap();
        run_command(self.gpg().arg("--output").arg(&signature).arg("--detach-sign").arg(&plain));
        std::fs::read(signature).unwrap()
    }

    pub fn clear_sign(&self, text: &str) -> Vec<u8> {
        let plain = self.0.path().join("text");
        let signed = self.0.path().join("text.asc");
        std::fs::write(&plain, text).unwrap();
        run_command(self.gpg().arg("--output").arg(&signed).arg("--clear-sign").arg(&plain));
        std::fs::read(signed).unwrap()
    }
}

impl Default for SigningKey {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for SigningKey {
    fn drop(&mut self) {
        // Stop the GnuPG agent that was started for this key.
        let _ = Command::new("gpgconf").arg("--homedir").arg(self.0.path()).args(["--kill", "all"]).status();
    }
}
