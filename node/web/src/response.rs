//! Builds the responses that the node generates for its own pages and API endpoints.

use bytes::Bytes;
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderValue, Response, StatusCode};
use imirror_base::fault::Fault;

pub(crate) fn html_response(body: String) -> Response<Bytes> {
    text_response(StatusCode::OK, "text/html; charset=utf-8", body)
}

pub(crate) fn json_or_error_response<T: serde::Serialize>(result: Result<T, Fault>) -> Response<Bytes> {
    match result {
        Ok(value) => json_response(&value),
        Err(fault) => text_response(fault.http_status(), "text/plain", format!("{fault}\n")),
    }
}

pub fn json_response<T: serde::Serialize>(value: &T) -> Response<Bytes> {
    match serde_json::to_string(value) {
        Ok(body) => text_response(StatusCode::OK, "application/json", body),
        Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, "text/plain", error.to_string()),
    }
}

/// Builds a response with security headers. A page can load resources only from this node and cannot be framed.
pub fn text_response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    let policy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                  base-uri 'none'; form-action 'self'; frame-ancestors 'none'";
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    response
}

/// Builds a 405 response that lists the allowed methods.
pub fn method_not_allowed(methods: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, "text/plain", body);
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(methods));
    response
}
