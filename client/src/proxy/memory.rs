//! Limits the memory that all buffered content takes together.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::failure::Failure;

/// A shared memory limit, from which requests reserve the bytes for their buffers. A reservation fails instead of
/// waiting for memory, so requests cannot deadlock.
#[derive(Clone)]
pub(super) struct MemoryBudget {
    available: Arc<Semaphore>,
    pub(super) limit_bytes: usize,
}

/// Bytes taken from a [`MemoryBudget`]. They are returned on drop.
pub(super) struct MemoryReservation {
    budget: MemoryBudget,
    permit: Option<OwnedSemaphorePermit>,
}

impl MemoryBudget {
    pub(super) fn new(limit_bytes: usize) -> Self {
        Self { available: Arc::new(Semaphore::new(limit_bytes)), limit_bytes }
    }

    pub(super) fn empty_reservation(&self) -> MemoryReservation {
        MemoryReservation { budget: self.clone(), permit: None }
    }

    /// Counts `buffer` against the budget until the returned bytes are dropped.
    pub(super) fn reserve_for_buffer(&self, buffer: Vec<u8>) -> Result<Bytes, Failure> {
        let mut reservation = self.empty_reservation();
        reservation.grow(buffer.len())?;
        Ok(reservation.attach_to_buffer(buffer))
    }
}

impl MemoryReservation {
    pub(super) fn grow(&mut self, bytes: usize) -> Result<(), Failure> {
        let MemoryBudget { available, limit_bytes } = self.budget.clone();
        let additional = u32::try_from(bytes).ok().and_then(|bytes| available.try_acquire_many_owned(bytes).ok());
        let additional = additional.ok_or_else(|| Failure::overloaded(limit_bytes))?;
        match &mut self.permit {
            Some(permit) => permit.merge(additional),
            None => self.permit = Some(additional),
        }
        Ok(())
    }

    pub(super) fn release(&mut self) {
        self.permit = None;
    }

    /// Converts `buffer` to `Bytes`, and keeps this memory reserved until those bytes are dropped.
    pub(super) fn attach_to_buffer(self, mut buffer: Vec<u8>) -> Bytes {
        struct ReservedBuffer {
            buffer: Vec<u8>,
            _reservation: MemoryReservation,
        }
        impl AsRef<[u8]> for ReservedBuffer {
            fn as_ref(&self) -> &[u8] {
                &self.buffer
            }
        }
        buffer.shrink_to_fit();
        Bytes::from_owner(ReservedBuffer { buffer, _reservation: self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::failure::FailureKind;

    #[test]
    fn memory_is_available_again_after_the_last_slice_is_dropped() {
        let budget = MemoryBudget::new(10);
        let slice = budget.reserve_for_buffer(vec![0; 8]).unwrap().slice(..1);
        assert_eq!(budget.reserve_for_buffer(vec![0; 3]).unwrap_err().kind, FailureKind::Overloaded);
        drop(slice);
        assert!(budget.reserve_for_buffer(vec![0; 10]).is_ok());
    }
}
