//! Follows the files of one login, and remembers why that login does not work.

use std::collections::BTreeMap;
use std::sync::Arc;

use imirror_base::config::{self, ClientNetwork};
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Clock;
use imirror_content::Url;
use imirror_store::run_blocking;
use parking_lot::Mutex;

use super::login::{FileVersions, LoadedLogin, LoginError, LoginFiles, file_versions};

pub(super) struct WatchedLogin {
    name: String,
    settings: config::Login,
    clock: Clock,
    state: Mutex<LoginState>,
}

#[derive(Default)]
struct LoginState {
    /// The latest valid files, and the login that they contain.
    loaded: Option<(LoginFiles, Arc<LoadedLogin>)>,
    /// The files are read again only if their versions differ from these.
    versions: Option<FileVersions>,
    /// Why the current files cannot be used.
    error: Option<LoginError>,
    /// Why the vendor does not accept `loaded`.
    refusals: BTreeMap<RefusalScope, String>,
}

/// The files that one response of the vendor speaks for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RefusalScope {
    /// The line of the base URL. Each repository can have its own secret.
    pub(super) line: usize,
    /// Ubuntu Pro serves its metadata to everybody, so only a package shows that it accepts a login again.
    pub(super) is_package: bool,
}

impl WatchedLogin {
    pub(super) fn new(name: String, settings: config::Login, clock: Clock) -> Self {
        Self { name, settings, clock, state: Mutex::default() }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn clients(&self) -> &[ClientNetwork] {
        &self.settings.clients
    }

    /// Returns the login that the files contain now. It is the same one, with the same connections, until they change.
    pub(super) async fn reload(self: &Arc<Self>) -> Result<Arc<LoadedLogin>, Fault> {
        let this = self.clone();
        run_blocking("read a login", move || {
            let result = this.read_and_parse();
            let error = result.as_ref().err().cloned();
            let previous = std::mem::replace(&mut this.state.lock().error, error.clone());
            if let Some(error) = error.filter(|error| previous.as_ref() != Some(error)) {
                tracing::warn!("the login {} cannot be used: {error}", this.name);
            }
            result.map_err(|error| this.fault(&error.to_string()))
        })
        .await
    }

    fn read_and_parse(&self) -> Result<Arc<LoadedLogin>, LoginError> {
        let now = self.clock.wall_time();
        let versions = file_versions(&self.settings, now);
        let state = self.state.lock();
        if let Some((_, login)) = state.loaded.as_ref().filter(|_| versions.is_some() && versions == state.versions) {
            return login.check_certificate(now).map(|()| login.clone());
        }
        drop(state);

        let files = LoginFiles::read(&self.settings)?;
        let mut state = self.state.lock();
        if let Some(login) = state.loaded.as_ref().filter(|(known, _)| *known == files).map(|it| it.1.clone()) {
            state.versions = versions;
            return login.check_certificate(now).map(|()| login);
        }
        drop(state);

        let login = Arc::new(files.parse(now)?);
        tracing::debug!(login = self.name, "read the new files of a login");
        let mut state = self.state.lock();
        state.loaded = Some((files, login.clone()));
        state.versions = versions;
        state.refusals.clear();
        Ok(login)
    }

    /// Returns whether the latest valid files cover `url`, or no files have been valid yet.
    pub(super) fn may_cover(&self, url: &Url) -> bool {
        self.state.lock().loaded.as_ref().is_none_or(|(_, login)| login.base_of(url).is_some())
    }

    /// Records that the vendor has refused `login`, unless the files have changed since.
    pub(super) fn record_refusal(&self, login: &Arc<LoadedLogin>, scope: RefusalScope, reason: &str) {
        let mut state = self.state.lock();
        let is_current = state.loaded.as_ref().is_some_and(|(_, current)| Arc::ptr_eq(current, login));
        if is_current && state.refusals.insert(scope, reason.into()).is_none() {
            tracing::warn!("the login {} does not work: {reason}", self.name);
        }
    }

    pub(super) fn record_acceptance(&self, scope: RefusalScope) {
        let refusals = &mut self.state.lock().refusals;
        refusals.remove(&scope);
        refusals.remove(&RefusalScope { is_package: false, ..scope });
    }

    /// Returns `NAME: REASON` if the login is unusable or refused.
    pub(super) fn problem(&self) -> Option<String> {
        let state = self.state.lock();
        let reason = state.error.as_ref().map(ToString::to_string).or_else(|| state.refusals.values().next().cloned());
        Some(format!("{}: {}", self.name, reason?))
    }

    pub(super) fn fault(&self, detail: &str) -> Fault {
        Fault::new(Cause::Login { name: self.name.as_str().into(), detail: detail.into() })
    }
}
