//! Admitted requests for the tests of this crate and of those above it.
#![allow(clippy::unwrap_used)] // Only tests call this code.

use http::{HeaderMap, Method};
use imirror_content::Url;
use imirror_content::rules::access::{AccessRequest, AccessRules, Admitted, Content, Route};

use crate::{Request, Requester};

pub(crate) fn admitted() -> Admitted {
    let facts = AccessRequest::for_server(None, Route::Node, "example.org", 80, Content::Repository);
    AccessRules::for_tests().admit(facts).unwrap()
}

impl Requester {
    pub fn for_tests() -> Self {
        Self::for_all_clients(&admitted())
    }
}

impl Request {
    pub fn for_tests(method: Method, url: Url, headers: HeaderMap) -> Self {
        let admitted = AccessRules::for_tests().admit(AccessRequest::for_node(&url, &url)).unwrap();
        Self::new(method, url, headers, Requester::for_all_clients(&admitted))
    }
}
