//! The rules for caching and for access, as pure functions. Callers pass in the time, and nothing here uses the store or
//! the network.
//!
//! * [`access`] decides what a client may reach at all.
//! * For repository content, [`copies`] decides which copy a client gets, and [`packages`] has the other exceptions to
//!   HTTP caching. [`quirks`] has workarounds for particular servers and distributions.
//! * Other content follows the rules of a shared HTTP cache (RFC 9110, RFC 9111).
//!
//! The http-cache-semantics crate is not used, for three reasons. It combines policy and headers in an opaque object
//! that would have to be stored in addition to the node's own cache index entry. It treats `private="…"` like a bare
//! `private`. It does not implement invalidation (RFC 9111 4.4).
//!
//! A request for other content uses the modules in this order:
//!
//! 1. `hops` rejects forwarding loops.
//! 2. `shared_request` builds an upstream request whose response can be served to several clients.
//! 3. `variant` determines the cache key.
//! 4. `reuse` decides whether the cached response can be served.
//! 5. `storing` decides whether a new response is cached.
//! 6. `conditional` evaluates the client's preconditions, and `ranges` its `Range` header.
//!
//! In addition, [`FetchPlan`] states what a fetch is allowed to do, `version` compares versions of a file, `resume`
//! continues interrupted downloads, and `cross_server` limits what clients share if they request the same digest from
//! different servers.
//!
//! [`Provenance`] describes where the bytes of a download come from, and `reading` what a client may read of them.
//! [`stale_metadata`] decides when an error is better than a stale copy, and `request_headers` which requests for
//! repository content bypass the cache.

pub mod access;
mod age;
pub mod build_files;
pub mod cache_control;
pub mod conditional;
pub mod copies;
pub mod cross_server;
mod fetch_plan;
pub mod hops;
pub mod listed_versions;
pub mod outcome;
pub mod packages;
mod provenance;
pub mod quirks;
pub mod ranges;
pub mod reading;
mod request_headers;
pub mod resume;
mod reuse;
mod shared_request;
pub mod stale_metadata;
mod storing;
pub mod supplier;
mod variant;
pub mod version;

pub use age::{RequestResponseTimes, current_age};
pub use fetch_plan::{FetchConditions, FetchPlan, FetchPurpose};
pub use provenance::Provenance;
pub use request_headers::may_select_content;
pub use reuse::{CacheDecision, RevalidationFailure, StoredResponse, decide_cached_response_use, permit_after_error};
pub use shared_request::{carries_credentials, is_conditional_or_partial, shareable_request_headers};
pub use storing::{
    CachedResponseHead, NotCachedReason, check_storable, client_specific_headers, ensure_date_header,
    freshness_headers, headers_after_revalidation, headers_for_caching, invalidated_urls,
    is_response_shareable_with_request, merge_updated_headers,
};
pub use variant::{AddedVariant, Variants, vary_header_names};
pub use version::FileVersion;

#[cfg(test)]
fn header_map(pairs: &[(&'static str, &'static str)]) -> http::HeaderMap {
    let mut map = http::HeaderMap::new();
    for (name, value) in pairs {
        map.append(http::HeaderName::from_static(name), http::HeaderValue::from_static(value));
    }
    map
}
