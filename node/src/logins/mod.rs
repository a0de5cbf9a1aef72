//! Repositories that need a login.

mod base_url;
mod certificates;
mod login;
mod vendor;

pub use base_url::{BaseUrl, parse_url_file};
pub use login::{LoadedLogin, LoginError, LoginFiles};
pub use vendor::test_login;
