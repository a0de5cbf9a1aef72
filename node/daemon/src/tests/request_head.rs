//! Reads the start line and the headers of a request to a mirror.

use tokio::io::{AsyncBufReadExt, BufReader, DuplexStream};

pub(super) struct RequestHead(String);

impl RequestHead {
    /// Returns `None` if the connection ends before the headers do.
    pub(super) async fn read(stream: &mut BufReader<DuplexStream>) -> Option<Self> {
        let mut text = String::new();
        while !text.ends_with("\r\n\r\n") {
            if stream.read_line(&mut text).await.ok()? == 0 {
                return None;
            }
        }
        Some(Self(text))
    }

    /// Returns a word of the start line.
    pub(super) fn word(&self, index: usize) -> &str {
        self.0.split(' ').nth(index).unwrap()
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.0.lines().filter_map(|line| line.split_once(':'));
        headers.find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    }
}
