//! Buffers contiguous received bytes and decides how many to write at once.

use std::collections::VecDeque;

use bytes::Bytes;
use imirror_store::BYTES_PER_WRITE_MAX;

/// Up to this many bytes at the start of a download are written immediately.
const FIRST_WRITE_BYTES_MAX: u64 = 64 * 1024;

/// Fast downloads are written in aligned blocks of this many bytes.
const WRITE_BLOCK_BYTES: u64 = BYTES_PER_WRITE_MAX as u64;

/// Maximum number of chunks in one write call.
const CHUNKS_PER_WRITE_MAX: usize = 64;

/// Holds the bytes from `start` to `end` in the chunks in which they arrived. The buffer stays small, because the
/// caller writes bytes as soon as `next_write_end_offset` reports them.
pub(super) struct WriteBuffer {
    /// Offset of the first byte that has not been written.
    pub(super) start: u64,
    /// Offset just past the last byte received.
    pub(super) end: u64,
    parts: VecDeque<Bytes>,
}

impl WriteBuffer {
    pub(super) fn starting_at(start: u64) -> Self {
        Self { start, end: start, parts: VecDeque::new() }
    }

    pub(super) fn push(&mut self, part: Bytes) {
        if !part.is_empty() {
            self.end += part.len() as u64;
            self.parts.push_back(part);
        }
    }

    /// Returns the offset up to which the buffer should be written now, if any.
    pub(super) fn next_write_end_offset(&self) -> Option<u64> {
        let block = (self.start / WRITE_BLOCK_BYTES + 1) * WRITE_BLOCK_BYTES;
        let end = if self.start == 0 {
            FIRST_WRITE_BYTES_MAX.min(self.end)
        } else if self.end >= block {
            block
        } else if self.parts.len() >= CHUNKS_PER_WRITE_MAX {
            self.end
        } else {
            return None;
        };
        (end > self.start).then_some(end)
    }

    pub(super) fn take_up_to_offset(&mut self, end: u64) -> Vec<Bytes> {
        let mut taken = Vec::with_capacity(self.parts.len());
        while self.start < end
            && let Some(part) = self.parts.front_mut()
        {
            let len = usize::try_from(end - self.start).unwrap_or(usize::MAX).min(part.len());
            taken.push(part.split_to(len));
            self.start += len as u64;
            if part.is_empty() {
                self.parts.pop_front();
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::sync::LazyLock;

    /// The pattern's length is prime, so misplaced bytes are unlikely to match by accident.
    static CONTENT: LazyLock<Bytes> = LazyLock::new(|| {
        let pattern: Vec<u8> = (0..65_537_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        Bytes::from(pattern.repeat(1100))
    });

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn chunks_of_any_size_are_written_in_order_and_in_blocks(
            start in prop_oneof![Just(0), 0..3 * WRITE_BLOCK_BYTES],
            sizes in prop::collection::vec(prop_oneof![0..200_usize, 0..200_usize, 1000..700_000_usize], 1..100),
        ) {
            let mut content = CONTENT.clone();
            let mut buffer = WriteBuffer::starting_at(start);
            let mut written = Vec::new();
            let mut write = |buffer: &mut WriteBuffer, end| {
                let at = buffer.start;
                let parts = buffer.take_up_to_offset(end);
                assert!(buffer.start == end && at == start + written.len() as u64 && parts.len() <= CHUNKS_PER_WRITE_MAX);
                written.extend(parts.concat());
            };
            let sent = content.clone();
            for size in sizes {
                buffer.push(content.split_to(size));
                while let Some(end) = buffer.next_write_end_offset() {
                    prop_assert!(end % WRITE_BLOCK_BYTES == 0 || buffer.start == 0 || buffer.parts.len() == CHUNKS_PER_WRITE_MAX);
                    prop_assert!(end.div_ceil(WRITE_BLOCK_BYTES) == buffer.start / WRITE_BLOCK_BYTES + 1, "a write stays within one block");
                    write(&mut buffer, end);
                }
                prop_assert!(buffer.end - buffer.start < WRITE_BLOCK_BYTES && buffer.parts.len() < CHUNKS_PER_WRITE_MAX);
            }
            let end = buffer.end;
            write(&mut buffer, end);
            prop_assert!(written == sent[..written.len()] && sent.len() - written.len() == content.len());
            prop_assert!(buffer.parts.is_empty());
        }
    }
}
