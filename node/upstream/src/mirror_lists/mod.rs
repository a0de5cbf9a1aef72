//! The requests that the node sends to the servers of upstream mirror lists and metalinks.

mod countme;
mod refresh;

pub use countme::CountmeReporter;
pub use refresh::MirrorListRefresher;
