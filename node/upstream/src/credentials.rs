//! The secrets of a login. They are added to a request last, so that no log, error or cache entry contains them.

use http::header::AUTHORIZATION;
use http::{HeaderValue, Request};
use imirror_base::fault::Fault;

use super::connections::tls::PrivateTls;

/// What one request sends to prove the node's login. It has no `Debug`, so that it cannot be logged.
#[derive(Clone, Default)]
pub struct Credentials {
    pub authorization: Option<HeaderValue>,
    /// The query for a URL that has none. A redirect's own query stays, because the server has chosen it.
    pub query: Option<String>,
    pub tls: Option<PrivateTls>,
}

impl Credentials {
    pub(super) fn add_to(&self, head: &mut Request<()>) -> Result<(), Fault> {
        if let Some(authorization) = &self.authorization {
            head.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        if let Some(query) = &self.query
            && head.uri().query().is_none()
        {
            let target = format!("{}?{query}", head.uri().path()).parse();
            *head.uri_mut() = target.map_err(|_| Fault::internal("the login's query cannot be sent in a request"))?;
        }
        Ok(())
    }
}
