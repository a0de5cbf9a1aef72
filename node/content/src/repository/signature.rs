//! Locates and verifies the OpenPGP signatures of top-level repository metadata, such as `InRelease` or `repomd.xml`.
//! Verification uses `gpgv`, or `sqv` if `gpgv` is not installed.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use base64::Engine;
use imirror_base::os::process;
use rustix::fs::{MemfdFlags, memfd_create};

use super::root::locate_top_level_metadata;
use crate::Url;
use crate::family::SignatureLocation;

/// Maximum size of a keyring file, in bytes.
const KEYRING_BYTES_MAX: u64 = 16 * 1024 * 1024;

const NO_VERIFIER_MESSAGE: &str = "a keyring is configured, but neither gpgv nor sqv is installed. Install one of them";

/// The programs that verify signatures, in the order of preference.
const VERIFIER_PROGRAMS: [(&str, &[&str]); 2] = [("gpgv", &["--quiet", "--status-fd", "2"]), ("sqv", &[])];

/// A signed sample text with which [`check_verification_works`] tests verification. `SELF_TEST_KEY` is the matching
/// public key.
const SELF_TEST_MESSAGE: &[u8] = include_bytes!("signature/sample.asc");
const SELF_TEST_KEY: &str = include_str!("signature/sample_key.asc");

/// Timeout for one run of the verification program.
const VERIFIER_TIMEOUT: Duration = Duration::from_secs(10);

/// The location of the signature for a top-level metadata file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MetadataSignature {
    /// The signature is inline, as in `InRelease`.
    Inline,
    /// The signature is a detached file at this URL.
    Detached(Url),
}

impl MetadataSignature {
    /// Returns the location of the signature for the top-level metadata at `top_level`, or `None` if the node cannot
    /// verify signatures of this kind of metadata.
    pub fn for_metadata_url(top_level: &Url) -> Option<Self> {
        let name = top_level.as_str().rsplit('/').next()?;
        match locate_top_level_metadata(top_level)?.kind.metadata_format()?.signature_location(name) {
            SignatureLocation::Inline => Some(Self::Inline),
            SignatureLocation::Detached(suffix) => Url::parse(&format!("{top_level}{suffix}")).ok().map(Self::Detached),
            SignatureLocation::VerifiedByClient => None,
        }
    }

    /// Returns the URL of the top-level metadata for which `file` would be the detached signature.
    pub fn metadata_url_for_signature(file: &Url) -> Option<Url> {
        let text = file.as_str();
        let top_level = Url::parse(&text[..text.rfind('.')?]).ok()?;
        (Self::for_metadata_url(&top_level) == Some(Self::Detached(file.clone()))).then_some(top_level)
    }
}

/// Verifies top-level metadata against a detached `signature`, or against its inline signature if none is
/// given. This blocks for up to `VERIFIER_TIMEOUT`.
///
/// # Errors
/// Returns a message that explains why the metadata cannot be trusted.
pub fn verify_metadata_signature(keyring: &Path, top_level: &[u8], signature: Option<&[u8]>) -> Result<(), String> {
    let keys = read_keyring(keyring).map_err(|error| format!("the keyring {}: {error}", keyring.display()))?;
    match signature {
        Some(signature) => run_verifier(&[&keys], top_level, signature),
        None => {
            split_cleartext_message(top_level).and_then(|(text, signature)| run_verifier(&[&keys], &text, signature))
        }
    }
}

/// Checks that `text` was signed with a key in `keyrings`. The signature is always passed to the verification program
/// as a detached file, because all versions of `gpgv` and `sqv` support that.
fn run_verifier(keyrings: &[&[u8]], text: &[u8], signature: &[u8]) -> Result<(), String> {
    let memory_file = |bytes: &[u8]| {
        create_memory_file(bytes).map_err(|error| format!("cannot allocate memory for the signature check: {error}"))
    };
    let keyrings = keyrings.iter().map(|keys| memory_file(keys)).collect::<Result<Vec<_>, _>>()?;
    let text = memory_file(text)?;
    let signature = memory_file(signature)?;
    let path = |file: &OwnedFd| format!("/proc/self/fd/{}", file.as_raw_fd());
    for (program, options) in VERIFIER_PROGRAMS {
        let mut command = Command::new(program);
        command.args(options).args(keyrings.iter().map(|keys| format!("--keyring={}", path(keys))));
        match process::run_with_timeout(command.args([path(&signature), path(&text)]), VERIFIER_TIMEOUT) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(format!("{program}: {error}")),
            Ok(finished) if finished.status.success() => return Ok(()),
            Ok(finished) => {
                let output = String::from_utf8_lossy(&finished.stderr).into_owned();
                if has_good_signature(&output) {
                    return Ok(());
                }
                let lines = output.lines().filter(|line| !line.is_empty() && !line.starts_with(GPG_STATUS_PREFIX));
                return Err(lines.collect::<Vec<_>>().join("; ").chars().take(500).collect());
            }
        }
    }
    Err(NO_VERIFIER_MESSAGE.into())
}

/// The prefix of the machine-readable status lines that `gpgv` prints.
const GPG_STATUS_PREFIX: &str = "[GNUPG:] ";

/// Returns whether the output of `gpgv` reports a good signature and no bad one. As in apt, one good signature is
/// enough: distributions sign with both an old key and its successor, and a keyring may contain only one of them.
fn has_good_signature(output: &str) -> bool {
    let words = || output.lines().filter_map(|line| line.strip_prefix(GPG_STATUS_PREFIX)?.split(' ').next());
    words().any(|word| word == "GOODSIG") && !words().any(|word| word == "BADSIG")
}

/// Checks that this machine can verify signatures with `keyring`. This function blocks.
///
/// # Errors
/// Returns a message that explains why verification is not possible.
pub fn check_verification_works(keyring: &Path) -> Result<(), String> {
    let keys = read_keyring(keyring).map_err(|error| format!("the keyring {}: {error}", keyring.display()))?;
    if keys.is_empty() {
        return Err(format!("the keyring {} has no keys", keyring.display()));
    }
    let sample = decode_armoured_keys(SELF_TEST_KEY).map_err(|error| error.to_string())?;
    let (text, signature) = split_cleartext_message(SELF_TEST_MESSAGE)?;
    run_verifier(&[&keys, &sample], &text, signature)
        .map_err(|reason| format!("signatures cannot be checked with {}: {reason}", keyring.display()))
}

/// Splits a cleartext-signed message (RFC 9580, section 7) into its text and signature. Any other content is an error.
fn split_cleartext_message(top_level: &[u8]) -> Result<(Vec<u8>, &[u8]), String> {
    const BEGIN_MESSAGE_LINE: &[u8] = b"-----BEGIN PGP SIGNED MESSAGE-----\n";
    const BEGIN_SIGNATURE_LINE: &[u8] = b"\n-----BEGIN PGP SIGNATURE-----";
    const END_SIGNATURE_LINE: &[u8] = b"-----END PGP SIGNATURE-----";
    let offsets_of = |needle: &'static [u8]| {
        top_level.windows(needle.len()).enumerate().filter(move |(_, window)| *window == needle).map(|(at, _)| at)
    };
    let is_complete =
        top_level.starts_with(BEGIN_MESSAGE_LINE) && top_level.trim_ascii_end().ends_with(END_SIGNATURE_LINE);
    let is_single_message = offsets_of(BEGIN_MESSAGE_LINE).count() == 1 && offsets_of(END_SIGNATURE_LINE).count() == 1;
    let at = offsets_of(BEGIN_SIGNATURE_LINE)
        .next()
        .filter(|at| is_complete && is_single_message && *at >= BEGIN_MESSAGE_LINE.len());
    let at = at.ok_or("the metadata file must contain exactly one PGP-signed message and nothing else")?;
    // The OpenPGP armour headers before the first empty line are not signed, so `Hash` is the only permitted header.
    let mut lines = top_level[BEGIN_MESSAGE_LINE.len()..at].split(|byte| *byte == b'\n');
    while let Some(line) = lines.next().filter(|line| !line.trim_ascii().is_empty()) {
        if !line.starts_with(b"Hash: ") {
            return Err("the metadata file has unsigned headers other than `Hash` before the signed text".into());
        }
    }
    // Restore the text that was signed by removing trailing whitespace and dash-escaping.
    let line = |line: &'_ [u8]| {
        let length = line.iter().rposition(|byte| !b" \t\r".contains(byte)).map_or(0, |last| last + 1);
        let line = &line[..length];
        line.strip_prefix(b"- ").unwrap_or(line).to_vec()
    };
    Ok((lines.map(line).collect::<Vec<_>>().join(&b"\r\n"[..]), &top_level[at + 1..]))
}

fn create_memory_file(bytes: &[u8]) -> io::Result<OwnedFd> {
    // Close-on-exec is not set, because the verification program must inherit this file descriptor.
    let file = memfd_create("imirror", MemfdFlags::empty())?;
    File::from(file.try_clone()?).write_all(bytes)?;
    Ok(file)
}

/// Loads a keyring in binary form, because `gpgv` cannot read ASCII armour (RFC 9580 6.2).
fn read_keyring(path: &Path) -> io::Result<Vec<u8>> {
    if std::fs::metadata(path)?.len() > KEYRING_BYTES_MAX {
        return Err(io::Error::other(format!("the file exceeds the limit of {KEYRING_BYTES_MAX} bytes for a keyring")));
    }
    let bytes = std::fs::read(path)?;
    match std::str::from_utf8(&bytes).ok().filter(|text| text.contains(BEGIN_PUBLIC_KEY_LINE)) {
        Some(text) => decode_armoured_keys(text),
        None => Ok(bytes),
    }
}

const BEGIN_PUBLIC_KEY_LINE: &str = "-----BEGIN PGP PUBLIC KEY BLOCK-----";

fn decode_armoured_keys(text: &str) -> io::Result<Vec<u8>> {
    let mut keys = Vec::new();
    for block in text.split(BEGIN_PUBLIC_KEY_LINE).skip(1) {
        let body = block.split("-----END").next().unwrap_or_default();
        // Skip the armour headers, which end with an empty line, and the checksum line, which starts with `=`.
        let lines = body.lines().skip(1).map(str::trim).skip_while(|line| line.contains(':') || line.is_empty());
        let base64: String = lines.filter(|line| !line.starts_with('=')).collect();
        let decoded = base64::engine::general_purpose::STANDARD.decode(base64).map_err(io::Error::other)?;
        keys.extend(decoded);
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url_with_path(text: &str) -> Url {
        Url::parse(&format!("http://example.org/{text}")).unwrap()
    }

    #[test]
    fn signature_location_follows_from_metadata_url() {
        assert_eq!(
            MetadataSignature::for_metadata_url(&url_with_path("dists/s/InRelease")),
            Some(MetadataSignature::Inline)
        );
        for (top_level, signature_path) in [
            ("dists/s/Release", "dists/s/Release.gpg"),
            ("repodata/repomd.xml", "repodata/repomd.xml.asc"),
            ("core/os/core.db", "core/os/core.db.sig"),
        ] {
            assert_eq!(
                MetadataSignature::for_metadata_url(&url_with_path(top_level)),
                Some(MetadataSignature::Detached(url_with_path(signature_path)))
            );
            assert_eq!(
                MetadataSignature::metadata_url_for_signature(&url_with_path(signature_path)),
                Some(url_with_path(top_level))
            );
        }
        assert_eq!(MetadataSignature::for_metadata_url(&url_with_path("main/x86_64/APKINDEX.tar.gz")), None);
        for file in ["dists/s/Release", "pool/a_1.dsc.asc", "a-1-1-any.pkg.tar.zst.sig"] {
            assert_eq!(MetadataSignature::metadata_url_for_signature(&url_with_path(file)), None, "{file}");
        }
    }

    #[test]
    fn signed_message_with_extra_content_is_rejected() {
        let signed = "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\na \t\n- -b\n\n-----BEGIN PGP SIGNATURE-----\n\nx\n-----END PGP SIGNATURE-----\n";
        let (text, signature) = split_cleartext_message(signed.as_bytes()).unwrap();
        assert_eq!(text, b"a\r\n-b\r\n");
        assert_eq!(signature, b"-----BEGIN PGP SIGNATURE-----\n\nx\n-----END PGP SIGNATURE-----\n");
        let unsigned = signed.replace("Hash: ", "Suite: ");
        let headless = "-----BEGIN PGP SIGNED MESSAGE-----\n-----END PGP SIGNATURE-----".to_owned();
        for bad in [
            format!("SHA256: x\n{signed}"),
            format!("{signed}more"),
            signed.repeat(2),
            String::new(),
            unsigned,
            headless,
        ] {
            assert!(split_cleartext_message(bad.as_bytes()).is_err(), "{bad}");
        }
    }

    #[test]
    fn one_good_signature_is_enough() {
        let gpgv_output =
            |words: &[&str]| words.iter().map(|word| format!("{GPG_STATUS_PREFIX}{word} 0123 x\n")).collect::<String>();
        assert!(has_good_signature(&gpgv_output(&["GOODSIG", "VALIDSIG", "NO_PUBKEY"])));
        for words in [&["NO_PUBKEY"][..], &["EXPKEYSIG", "VALIDSIG"], &["GOODSIG", "BADSIG"], &[]] {
            assert!(!has_good_signature(&gpgv_output(words)), "{words:?}");
        }
        assert!(!has_good_signature("gpgv: GOODSIG"));
    }

    #[test]
    fn armoured_keyring_is_decoded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        let block = "-----BEGIN PGP PUBLIC KEY BLOCK-----\nComment: x\n\naGVs\nbG8=\n=AbCd\n-----END PGP PUBLIC KEY BLOCK-----\n";
        std::fs::write(&path, block.repeat(2)).unwrap();
        assert_eq!(read_keyring(&path).unwrap(), b"hellohello");
        std::fs::write(&path, [0x99, 1, 2]).unwrap();
        assert_eq!(read_keyring(&path).unwrap(), [0x99, 1, 2]);
        std::fs::write(&path, block.replace("aGVs", "!")).unwrap();
        assert!(read_keyring(&path).is_err());
    }
}
