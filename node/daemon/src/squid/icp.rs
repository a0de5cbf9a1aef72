//! Encodes and decodes the Internet Cache Protocol, version 2 (RFC 2186). Only the parts that a responder needs are
//! implemented.
//!
//! ```text
//! opcode (1)  version (1)  length (2)  request number (4)  options (4)  option data (4)  sender (4)
//! query:  requester (4), URL, NUL      response:  URL, NUL
//! ```
//! A response is always shorter than its query, and the node never replies to a response, so the node cannot be used to
//! amplify traffic.

/// Maximum size of an ICP datagram, in bytes (RFC 2186 section 2).
pub const DATAGRAM_BYTES_MAX: usize = 16 * 1024;

const HEADER_LEN: usize = 20;
const ICP_VERSION: u8 = 2;
const QUERY_OPCODE: u8 = 1;

/// An ICP query about whether a URL is cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IcpQuery<'a> {
    /// The request number, which the sender uses to match the response to its query.
    pub number: u32,
    /// The URL exactly as received. It has not been validated.
    pub url: &'a str,
}

/// The result that an ICP response reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IcpResponse {
    /// The URL is cached on this node or one of its peers, and can be served without contacting upstream.
    Hit,
    /// The URL is not cached, but the sender can still request it from this node.
    Miss,
    /// The URL is not cached, and the sender should request it elsewhere.
    MissNoFetch,
    /// The query does not contain a valid URL.
    Error,
    /// The sender is not permitted to use this node.
    Denied,
}

/// The reason why a datagram is dropped without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DropReason {
    /// The datagram is longer than [`DATAGRAM_BYTES_MAX`].
    TooLong,
    /// The datagram uses an ICP version other than 2.
    Version,
    /// The datagram is not a query. It is a response or has an obsolete opcode.
    Opcode,
    /// The datagram has an invalid length or invalid URL text.
    Malformed,
}

impl IcpResponse {
    pub const ALL: [Self; 5] = [Self::Hit, Self::Miss, Self::MissNoFetch, Self::Error, Self::Denied];

    /// Returns the ICP opcode for this result (RFC 2186 section 2).
    fn opcode(self) -> u8 {
        match self {
            Self::Hit => 2,
            Self::Miss => 3,
            Self::Error => 4,
            Self::MissNoFetch => 21,
            Self::Denied => 22,
        }
    }

    /// Returns the metric label for this result.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Hit => "hit",
            Self::Miss => "miss",
            Self::MissNoFetch => "miss-nofetch",
            Self::Error => "error",
            Self::Denied => "denied",
        }
    }
}

impl DropReason {
    /// Returns the metric label for this reason.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::TooLong => "too-long",
            Self::Version => "version",
            Self::Opcode => "opcode",
            Self::Malformed => "malformed",
        }
    }
}

/// Parses a datagram as an ICP query.
///
/// # Errors
/// Fails if the datagram is not a valid query. The caller must not respond to it.
pub fn parse_query(datagram: &[u8]) -> Result<IcpQuery<'_>, DropReason> {
    if datagram.len() > DATAGRAM_BYTES_MAX {
        return Err(DropReason::TooLong);
    }
    let (header, payload) = datagram.split_at_checked(HEADER_LEN).ok_or(DropReason::Malformed)?;
    let &[opcode, version, len_high, len_low, a, b, c, d, ..] = header else { return Err(DropReason::Malformed) };
    if version != ICP_VERSION {
        return Err(DropReason::Version);
    }
    if opcode != QUERY_OPCODE {
        return Err(DropReason::Opcode);
    }
    if usize::from(u16::from_be_bytes([len_high, len_low])) != datagram.len() {
        return Err(DropReason::Malformed);
    }
    let text = payload.get(4..).and_then(|text| text.strip_suffix(b"\0")).ok_or(DropReason::Malformed)?;
    match std::str::from_utf8(text) {
        Ok(url) if !url.contains('\0') => Ok(IcpQuery { number: u32::from_be_bytes([a, b, c, d]), url }),
        _ => Err(DropReason::Malformed),
    }
}

/// Encodes the response to `query`.
pub fn encode_response(query: &IcpQuery<'_>, response: IcpResponse) -> Vec<u8> {
    encode_datagram(response.opcode(), query.number, &[], query.url)
}

/// Encodes an ICP query. Only tests use this function.
pub fn encode_query(query: &IcpQuery<'_>) -> Vec<u8> {
    encode_datagram(QUERY_OPCODE, query.number, &[0; 4], query.url)
}

/// Encodes an ICP message. The options and sender address are zero, because the receiver sees the UDP source address.
fn encode_datagram(opcode: u8, number: u32, requester_address: &[u8], url: &str) -> Vec<u8> {
    let len = HEADER_LEN + requester_address.len() + url.len() + 1;
    let mut datagram = Vec::with_capacity(len);
    datagram.extend([opcode, ICP_VERSION]);
    // The message length fits in ICP's 16-bit length field, because a response is shorter than the query that it
    // replies to.
    datagram.extend(u16::try_from(len).unwrap_or(u16::MAX).to_be_bytes());
    datagram.extend(number.to_be_bytes());
    datagram.extend([0; 12]);
    datagram.extend(requester_address);
    datagram.extend(url.as_bytes());
    datagram.push(0);
    datagram
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const URL: &str = "http://example.org/a.rpm";

    fn query() -> Vec<u8> {
        encode_query(&IcpQuery { number: 0x0102_0304, url: URL })
    }

    /// Squid's queries include a requester address and option flags, both of which the node ignores.
    #[test]
    fn query_from_squid_is_parsed_and_its_response_encoded() {
        let mut bytes = b"\x01\x02\x00\x2c\x00\x00\x00\x07\x40\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00".to_vec();
        bytes.extend(b"\xc0\x00\x02\x01http://example.org/\0");
        assert_eq!(parse_query(&bytes), Ok(IcpQuery { number: 7, url: "http://example.org/" }));
        let encoded_response = encode_response(&parse_query(&bytes).unwrap(), IcpResponse::Hit);
        let expected = b"\x02\x02\x00\x28\x00\x00\x00\x07\0\0\0\0\0\0\0\0\0\0\0\0http://example.org/\0";
        assert_eq!(encoded_response, expected);
    }

    #[test]
    fn datagram_that_is_not_a_valid_query_is_rejected() {
        assert_eq!(parse_query(&query()), Ok(IcpQuery { number: 0x0102_0304, url: URL }));
        let changed = |at: usize, byte: u8| {
            let mut bytes = query();
            bytes[at] = byte;
            bytes
        };
        let mut longer = query();
        longer.push(0);
        for (bytes, reason) in [
            (Vec::new(), DropReason::Malformed),
            (query()[..19].to_vec(), DropReason::Malformed),
            (changed(1, 3), DropReason::Version),
            (changed(0, 2), DropReason::Opcode),
            (changed(0, 0), DropReason::Opcode),
            (changed(0, 10), DropReason::Opcode),
            (changed(3, 1), DropReason::Malformed),
            (changed(48, b'x'), DropReason::Malformed),
            (changed(30, 0), DropReason::Malformed),
            (changed(30, 0xff), DropReason::Malformed),
            (longer, DropReason::Malformed),
            (vec![1; DATAGRAM_BYTES_MAX + 1], DropReason::TooLong),
        ] {
            assert_eq!(parse_query(&bytes), Err(reason), "{bytes:02x?}");
        }
        let long = "a".repeat(DATAGRAM_BYTES_MAX - HEADER_LEN - 5);
        assert!(parse_query(&encode_query(&IcpQuery { number: 1, url: &long })).is_ok());
        assert_eq!(
            parse_query(&encode_query(&IcpQuery { number: 1, url: &format!("{long}a") })),
            Err(DropReason::TooLong)
        );
    }

    proptest! {
        #[test]
        fn response_is_shorter_than_query_and_never_parses_as_one(number: u32, url in "[ -~]{0,80}") {
            let encoded = encode_query(&IcpQuery { number, url: &url });
            let query = parse_query(&encoded).unwrap();
            prop_assert_eq!((query.number, query.url), (number, &*url));
            for response in IcpResponse::ALL {
                let encoded_response = encode_response(&query, response);
                prop_assert!(encoded_response.len() < encoded.len());
                prop_assert_eq!(encoded_response[0], response.opcode());
                prop_assert_eq!(usize::from(u16::from_be_bytes([encoded_response[2], encoded_response[3]])), encoded_response.len());
                prop_assert_eq!(&encoded_response[4..8], &number.to_be_bytes());
                prop_assert_eq!(parse_query(&encoded_response), Err(DropReason::Opcode));
            }
        }

        #[test]
        fn arbitrary_datagram_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse_query(&bytes);
        }

        #[test]
        fn corrupt_query_is_rejected_or_keeps_its_url_length(at in 0usize..49, byte: u8) {
            let mut bytes = query();
            bytes[at] = byte;
            if let Ok(query) = parse_query(&bytes) {
                prop_assert!(query.url.len() == URL.len());
            }
        }
    }
}
