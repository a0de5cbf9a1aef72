//! The site token, which is the secret shared by all nodes of a site: its text form and the values derived from it.
//!
//! The caller supplies the random bits. Only [`Token::to_text`] reveals the secret.

use alloc::string::String;
use core::fmt;

/// A 160-bit secret. Anyone who has it can join the site and admit other nodes.
#[derive(Clone, PartialEq, Eq)]
pub struct Token([u8; SECRET_LEN]);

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
const SECRET_LEN: usize = 20;
const CHECKSUM_LEN: usize = 5;
/// Base32 encodes 5 bytes as 8 characters, so 25 bytes take 40 characters and need no padding.
const BASE32_TEXT_LEN: usize = (SECRET_LEN + CHECKSUM_LEN) / 5 * 8;
/// The alphabet of RFC 4648, section 6, in lower case because that is easier to read aloud and to type.
const BASE32_ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

impl Token {
    /// Creates a token from `secret`, which must come from the operating system's random number generator.
    pub const fn from_entropy(secret: [u8; SECRET_LEN]) -> Self {
        Self(secret)
    }

    /// Parses a token, ignoring case and surrounding whitespace.
    ///
    /// # Errors
    ///
    /// See [`BadToken`].
    pub fn parse(text: &str) -> Result<Self, BadToken> {
        let text = text.trim();
        let (Some(prefix), Some(rest)) = (text.get(..TOKEN_PREFIX.len()), text.get(TOKEN_PREFIX.len()..)) else {
            return Err(BadToken::Prefix);
        };
        if !prefix.eq_ignore_ascii_case(TOKEN_PREFIX) {
            return Err(BadToken::Prefix);
        }
        if rest.len() != BASE32_TEXT_LEN {
            return Err(BadToken::Length);
        }
        let bytes = decode_base32(rest.as_bytes())?;
        let (secret, checksum) = bytes.split_at(SECRET_LEN);
        let mut token = Self([0; SECRET_LEN]);
        token.0.copy_from_slice(secret);
        if token.checksum() == checksum { Ok(token) } else { Err(BadToken::CheckSum) }
    }

    /// Returns the token as text. This is the secret itself: write it only to a file with mode 0600 or show it to a
    /// user who requested it, and never log it.
    pub fn to_text(&self) -> String {
        let mut bytes = [0; SECRET_LEN + CHECKSUM_LEN];
        bytes[..SECRET_LEN].copy_from_slice(&self.0);
        bytes[SECRET_LEN..].copy_from_slice(&self.checksum());
        let mut text = String::with_capacity(TOKEN_PREFIX.len() + BASE32_TEXT_LEN);
        text.push_str(TOKEN_PREFIX);
        for group in bytes.chunks_exact(5) {
            let word = group.iter().fold(0u64, |word, byte| word << 8 | u64::from(*byte));
            for index in (0..8).rev() {
                text.push(char::from(BASE32_ALPHABET[(word >> (5 * index)) as usize & 31]));
            }
        }
        text
    }

    /// Returns the seed for the Ed25519 key of the site's certificate authority. The seed is as secret as the token.
    pub fn ca_key_seed(&self) -> [u8; 32] {
        blake3::derive_key("imirror 2026 site authority Ed25519 seed", &self.0)
    }

    /// Returns the seed for the Ed25519 key that signs the site's node list. Clients pin the matching public key. The
    /// seed is secret, but does not reveal the token.
    pub fn node_list_signing_seed(&self) -> [u8; 32] {
        blake3::derive_key("imirror 2026 site key for clients Ed25519 seed", &self.0)
    }

    /// Returns the public site ID that is announced over mDNS. It shows which nodes belong together, but does not prove
    /// membership or reveal the token.
    pub fn site_id(&self) -> SiteId {
        let hash = blake3::derive_key("imirror 2026 public site id", &self.0);
        let mut id = [0; 10];
        id.copy_from_slice(&hash[..10]);
        SiteId(id)
    }

    fn checksum(&self) -> [u8; CHECKSUM_LEN] {
        let hash = blake3::derive_key("imirror 2026 token check sum", &self.0);
        let mut checksum = [0; CHECKSUM_LEN];
        checksum.copy_from_slice(&hash[..CHECKSUM_LEN]);
        checksum
    }
}

/// The public ID of a site. See [`Token::site_id`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SiteId([u8; 10]);

fn decode_base32(text: &[u8]) -> Result<[u8; SECRET_LEN + CHECKSUM_LEN], BadToken> {
    let mut bytes = [0; SECRET_LEN + CHECKSUM_LEN];
    for (characters, group) in text.chunks_exact(8).zip(bytes.chunks_exact_mut(5)) {
        let mut word = 0u64;
        for character in characters {
            let lower = character.to_ascii_lowercase();
            let digit = BASE32_ALPHABET.iter().position(|letter| *letter == lower).ok_or(BadToken::Character)?;
            word = word << 5 | digit as u64;
        }
        group.copy_from_slice(&word.to_be_bytes()[3..]);
    }
    Ok(bytes)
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
            Self::Length => "a site token has 43 characters; check that the whole token was copied",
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
    fn each_kind_of_invalid_token_has_its_own_error() {
        let text = Token::from_entropy([7; SECRET_LEN]).to_text();
        assert_eq!(Token::parse(&format!(" {}\n", text.to_uppercase())), Ok(Token([7; SECRET_LEN])));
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
            prop_assert_eq!(Token::parse(&token.to_text()), Ok(token));
        }

        #[test]
        fn arbitrary_text_never_panics(text in ".{0,60}") {
            let _ = Token::parse(&text);
        }
    }
}
