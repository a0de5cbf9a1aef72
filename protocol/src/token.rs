//! The site token, which is the secret of a site's servers, and the workstation token, which is derived from it: their
//! text forms and the values derived from them.
//!
//! The caller supplies the random bits. Only [`Token::to_text`] reveals the secret.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use data_encoding::BASE32_NOPAD;

/// A 160-bit secret. Anyone who has a site token can join the site in any role, and anyone who has a workstation token
/// can join it as a workstation.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    secret: [u8; SECRET_LEN],
    /// The site of a workstation token, whose secret does not yield that ID. `None` for a site token.
    site_of_workstation: Option<SiteId>,
}

/// The reason why a string is not a valid token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadToken {
    /// The string does not begin with `im1`.
    Prefix,
    /// The string is too long or too short.
    Length,
    /// The string contains a character outside the base32 alphabet (RFC 4648).
    Character,
    /// The checksum does not match, usually because of a typing error.
    CheckSum,
}

const TOKEN_PREFIX: &str = "im1";
const WORKSTATION_TOKEN_PREFIX: &str = "im1_workstation_";
// Base32 encodes 5 bytes as 8 characters, so these lengths need no padding.
const SECRET_LEN: usize = 20;
const SITE_ID_LEN: usize = 10;
const CHECKSUM_LEN: usize = 5;

impl Token {
    /// Creates a token from `secret`, which must come from the operating system's random number generator.
    pub const fn from_entropy(secret: [u8; SECRET_LEN]) -> Self {
        Self { secret, site_of_workstation: None }
    }

    /// Returns the workstation token of the same site. It reveals neither the site token nor any key derived from that.
    #[must_use]
    pub fn for_workstation(&self) -> Self {
        if self.is_for_workstation() {
            return self.clone();
        }
        let secret = derive_bytes("imirror 2027 workstation token", &self.secret);
        Self { secret, site_of_workstation: Some(self.site_id()) }
    }

    /// Returns whether this is a workstation token.
    pub const fn is_for_workstation(&self) -> bool {
        self.site_of_workstation.is_some()
    }

    /// Parses a token of either kind, ignoring case and surrounding whitespace.
    ///
    /// # Errors
    ///
    /// See [`BadToken`].
    pub fn parse(text: &str) -> Result<Self, BadToken> {
        let text = text.trim().to_ascii_lowercase();
        let (digits, site_id_len) = match text.strip_prefix(WORKSTATION_TOKEN_PREFIX) {
            Some(digits) => (digits, SITE_ID_LEN),
            None => (text.strip_prefix(TOKEN_PREFIX).ok_or(BadToken::Prefix)?, 0),
        };
        if digits.len() != (SECRET_LEN + site_id_len + CHECKSUM_LEN) / 5 * 8 {
            return Err(BadToken::Length);
        }

        let bytes = BASE32_NOPAD.decode(digits.to_ascii_uppercase().as_bytes()).map_err(|_| BadToken::Character)?;
        let (secret, rest) = bytes.split_first_chunk().ok_or(BadToken::Length)?;
        let token = Self { secret: *secret, site_of_workstation: rest.first_chunk().copied().map(SiteId) };
        if token.to_bytes() == bytes { Ok(token) } else { Err(BadToken::CheckSum) }
    }

    /// Returns the token as text. This is the secret itself: write it only to a file with mode 0600 or show it to a
    /// user who requested it, and never log it.
    pub fn to_text(&self) -> String {
        let prefix = if self.is_for_workstation() { WORKSTATION_TOKEN_PREFIX } else { TOKEN_PREFIX };
        // Lower case is easier to read aloud and to type.
        String::from(prefix) + &BASE32_NOPAD.encode(&self.to_bytes()).to_ascii_lowercase()
    }

    /// Returns the seed for the Ed25519 key of the site's certificate authority. The seed is as secret as the token.
    pub fn ca_key_seed(&self) -> [u8; 32] {
        blake3::derive_key("imirror 2026 site authority Ed25519 seed", &self.secret)
    }

    /// Returns the seed for the Ed25519 key that signs the site's node list. Clients pin the matching public key. The
    /// seed is secret, but does not reveal the token.
    pub fn node_list_signing_seed(&self) -> [u8; 32] {
        blake3::derive_key("imirror 2026 site key for clients Ed25519 seed", &self.secret)
    }

    /// Returns the public site ID that is announced over mDNS. It shows which nodes belong together, but does not prove
    /// membership or reveal the token.
    pub fn site_id(&self) -> SiteId {
        self.site_of_workstation.unwrap_or_else(|| SiteId(derive_bytes("imirror 2026 public site id", &self.secret)))
    }

    /// Returns the secret, the site ID of a workstation token, and the checksum of both.
    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = self.secret.to_vec();
        bytes.extend(self.site_of_workstation.iter().flat_map(|site| site.0));
        bytes.extend(derive_bytes::<CHECKSUM_LEN>("imirror 2026 token check sum", &bytes));
        bytes
    }
}

/// The public ID of a site. See [`Token::site_id`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SiteId([u8; SITE_ID_LEN]);

fn derive_bytes<const LEN: usize>(context: &str, material: &[u8]) -> [u8; LEN] {
    let mut bytes = [0; LEN];
    blake3::Hasher::new_derive_key(context).update(material).finalize_xof().fill(&mut bytes);
    bytes
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token(of site {})", self.site_id())
    }
}

impl fmt::Display for SiteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Display for BadToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Prefix => "a site token must begin with im1",
            Self::Length => {
                "a site token has 43 characters, and a workstation token has 72; check that the whole token was copied"
            }
            Self::Character => "after im1, a site token can contain only letters and the digits 2 to 7",
            Self::CheckSum => "the checksum of the site token is wrong: a character was mistyped",
        })
    }
}

impl core::error::Error for BadToken {}

#[cfg(test)]
mod tests {
    use alloc::format;
    use alloc::string::ToString;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn values_derived_from_a_token_are_stable() {
        let token = Token::from_entropy(*b"twenty secret bytes!");
        assert_eq!(token.to_text(), "im1or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72");
        assert_eq!(token.site_id().to_string(), "b5f7772ac6c08b6e07cd");
        assert_eq!(
            blake3::hash(&token.ca_key_seed()).to_hex().as_str(),
            "33be7f7bb47952f72ca5655df48b9f957074bb4552a86dae4f002d6fcd5afbce"
        );
    }

    #[test]
    fn workstation_token_has_the_site_id_but_none_of_the_keys() {
        let site = Token::from_entropy(*b"twenty secret bytes!");
        let workstation = site.for_workstation();
        assert_eq!(workstation.to_text(), "im1_workstation_gbncoheeiclsxizby74wsoxvkcug3uqywx3xokwgycfw4b6n2rsnhg4r");
        assert_eq!((workstation.site_id(), &workstation.for_workstation()), (site.site_id(), &workstation));
        assert_ne!(workstation.ca_key_seed(), site.ca_key_seed());
        assert_ne!(workstation.node_list_signing_seed(), site.node_list_signing_seed());
    }

    #[test]
    fn each_kind_of_invalid_token_has_its_own_error() {
        let text = Token::from_entropy([7; SECRET_LEN]).to_text();
        assert_eq!(Token::parse(&format!(" {}\n", text.to_uppercase())), Ok(Token::from_entropy([7; SECRET_LEN])));
        assert_eq!(Token::parse("xy1abc"), Err(BadToken::Prefix));
        assert_eq!(Token::parse("é1"), Err(BadToken::Prefix));
        assert_eq!(Token::parse(&text[..30]), Err(BadToken::Length));
        assert_eq!(Token::parse(&text.replace(&text[5..6], "1")), Err(BadToken::Character));
        let other = if text.as_bytes()[9] == b'a' { "b" } else { "a" };
        assert_eq!(Token::parse(&format!("{}{other}{}", &text[..9], &text[10..])), Err(BadToken::CheckSum));
    }

    #[test]
    fn debug_output_hides_the_secret() {
        let token = Token::from_entropy([9; SECRET_LEN]);
        let text = token.to_text();
        assert!(!format!("{token:?}").contains(&text[3..12]));
    }

    proptest! {
        #[test]
        fn tokens_round_trip_through_text(secret: [u8; SECRET_LEN]) {
            let token = Token::from_entropy(secret);
            for token in [token.for_workstation(), token] {
                prop_assert_eq!(Token::parse(&token.to_text()), Ok(token));
            }
        }

        #[test]
        fn arbitrary_text_never_panics(text in ".{0,60}") {
            let _ = Token::parse(&text);
        }
    }
}
