//! The `test` attribute of `imirror-requirements`. Rust requires a crate of its own for it.

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Works like the standard `#[test]`, but runs the body in `imirror_requirements::run_test`.
#[proc_macro_attribute]
pub fn test(_: TokenStream, function: TokenStream) -> TokenStream {
    let code = |text: &str| text.parse::<TokenStream>().unwrap_or_default();
    let enclosed = |delimiter, tokens| TokenTree::from(Group::new(delimiter, tokens));
    let mut signature: Vec<TokenTree> = function.into_iter().collect();
    let closure = code("||").into_iter().chain(signature.pop()).collect();
    let call = code("::imirror_requirements::run_test").into_iter().chain([enclosed(Delimiter::Parenthesis, closure)]);
    let body = enclosed(Delimiter::Brace, call.collect());
    code("#[::core::prelude::v1::test]").into_iter().chain(signature).chain([body]).collect()
}
