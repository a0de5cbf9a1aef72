//! Squid integration: the ICP responder, generated Squid configuration, and the URL rewrite and store ID helper
//! programs. Decisions are pure functions, with a thin layer for sockets and pipes.

pub mod icp;
pub mod lines;
pub(crate) mod responder;
pub mod rewrite;
pub mod snippet;
mod socket;
pub(crate) mod store_id;
pub mod watch;

use http::Method;
use imirror_content::Url;
use imirror_content::repository::KnownRepositories;
use imirror_content::rules::access::{AccessRequest, Admitted, Route};
use imirror_upstream::Routes;

/// Returns an admission if the access rules would let Squid download `url` from this node.
fn admit(routes: &Routes, repos: &KnownRepositories, url: &Url) -> Option<Admitted> {
    let route = if repos.configured_name_for_url(url).is_some() { Route::NamedRepository } else { Route::Proxy };
    let access = AccessRequest::new(None, route, &Method::GET, &repos.resolve(url).key, url);
    routes.admit(access).ok()
}
