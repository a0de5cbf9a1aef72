//! Checks whether nodes gain from bypassing their predecessors for a shared source. The speeds of the interfaces do not
//! show a slow cable or disk, which a chain would use only once. Slow readers therefore try the chain together, and stay
//! there only if that helps. All rates are the means of those readers, in bytes per second.

use crate::comparison::is_clearly_faster;

/// The readers try the chain after this many reviews in a row have found them slow.
const SLOW_REVIEWS_MAX: u8 = 3;

/// The number of reviews after which the reported rate is that of the chain.
const TRIAL_REVIEWS: u8 = 6;

/// The number of reviews, about a minute, for which the readers stay in a chain that has proved faster.
const FORBIDDEN_REVIEWS: u8 = 240;

#[derive(Clone, Copy, Debug)]
pub(super) enum Bypass {
    Allowed {
        slow_reviews: u8,
        /// The rate that the chain has failed to improve, for example because the uplink is the limit.
        accepted_rate: Option<u64>,
    },
    TryingChain {
        rate_before: u64,
        reviews: u8,
    },
    Forbidden {
        reviews: u8,
    },
}

impl Default for Bypass {
    fn default() -> Self {
        Self::Allowed { slow_reviews: 0, accepted_rate: None }
    }
}

impl Bypass {
    pub(super) const fn is_allowed(self) -> bool {
        matches!(self, Self::Allowed { .. })
    }

    /// Returns the state after a review. `bypassed_rate` is what the predecessors could send.
    pub(super) fn after_review(self, rate: u64, bypassed_rate: u64) -> Self {
        match self {
            Self::Allowed { slow_reviews, accepted_rate } => {
                let is_slow = is_clearly_faster(bypassed_rate, rate)
                    && accepted_rate.is_none_or(|accepted| is_clearly_faster(rate, accepted));
                let slow_reviews = if is_slow { slow_reviews + 1 } else { 0 };
                if slow_reviews >= SLOW_REVIEWS_MAX {
                    Self::TryingChain { rate_before: rate, reviews: 1 }
                } else {
                    Self::Allowed { slow_reviews, accepted_rate }
                }
            }
            Self::TryingChain { rate_before, reviews: reviews @ ..TRIAL_REVIEWS } => {
                Self::TryingChain { rate_before, reviews: reviews + 1 }
            }
            Self::TryingChain { rate_before, .. } if !is_clearly_faster(rate, rate_before) => {
                Self::Allowed { slow_reviews: 0, accepted_rate: Some(rate_before) }
            }
            Self::TryingChain { .. } => Self::Forbidden { reviews: 0 },
            Self::Forbidden { reviews: FORBIDDEN_REVIEWS.. } => Self::default(),
            Self::Forbidden { reviews } => Self::Forbidden { reviews: reviews + 1 },
        }
    }
}
