//! Decides whether one package of an import is cached, and writes it to the cache.

use std::collections::HashMap;
use std::sync::mpsc::Receiver;

use bytes::Bytes;
use imirror_base::fault::Cause;
use imirror_base::os::clock::Clock;
use imirror_content::family::ContentClass;
use imirror_content::repository::RepositoryView;
use imirror_content::repository::catalogue::PackageCatalogue;
use imirror_content::rules::packages;
use imirror_content::{Algorithm, Digest};
use imirror_fetch::write_and_commit;
use imirror_snapshots::imported_package_url;
use imirror_store::{NewObjectMetadata, Store, WritePurpose};
use tokio::runtime::Handle;

/// A package whose content is still arriving.
pub(super) struct Package {
    pub(super) path: String,
    pub(super) size: u64,
    pub(super) digest: Digest,
    pub(super) content: Receiver<Bytes>,
}

impl Package {
    pub(super) fn file_name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or(&self.path)
    }
}

/// What happened to one package.
pub(super) enum ImportOutcome {
    Imported(u64),
    AlreadyCached,
    NoSpace,
    Rejected { path: String, reason: String },
}

/// The state that the workers of one import share.
pub(super) struct PackageImporter<'a> {
    store: &'a Store,
    clock: &'a Clock,
    listed: ListedPackages<'a>,
    runtime: Handle,
}

impl<'a> PackageImporter<'a> {
    /// Creates an importer that checks packages against the repositories in `views`. Must be called in the runtime.
    pub(super) fn new(store: &'a Store, clock: &'a Clock, views: &'a [RepositoryView]) -> Self {
        let listed = ListedPackages::of_views(views);
        Self { store, clock, listed, runtime: Handle::current() }
    }

    /// Caches a package under its digest, and under its file name for [`imported_package_url`]. This function blocks.
    pub(super) fn import(&self, package: Package) -> ImportOutcome {
        let _runtime_guard = self.runtime.enter();
        self.import_or_reject(&package).unwrap_or_else(|reason| ImportOutcome::Rejected { path: package.path, reason })
    }

    fn import_or_reject(&self, package: &Package) -> Result<ImportOutcome, String> {
        let Package { size, digest, .. } = package;
        let store = self.store;
        let file_name = package.file_name();
        let url = imported_package_url(file_name).ok_or("not a package")?;
        let key = digest.content_cache_key().ok_or("not a package")?;
        if self.runtime.block_on(store.lookup(key)).is_ok_and(|entry| entry.is_some()) {
            return Ok(ImportOutcome::AlreadyCached);
        }
        if self.listed.contradicts(file_name, *size, digest) {
            return Err("the file does not match the checksum in its repository's metadata".into());
        }
        let head = packages::status_and_headers_to_cache(&http::HeaderMap::new(), self.clock.now());
        // A download of the same content would use the digest as its key, so the import uses the key of the file name.
        let metadata = NewObjectMetadata::new(url.clone(), url.key_hash(), ContentClass::Package, head, Some(*size));
        let partial =
            store.begin_download(NewObjectMetadata { digest: Some(digest.clone()), ..metadata }, WritePurpose::Import);
        if partial.as_ref().is_err_and(|fault| matches!(fault.cause, Cause::TooLarge { .. })) {
            return Ok(ImportOutcome::NoSpace);
        }
        let entry = partial.and_then(|partial| write_and_commit(&partial, &package.content));
        let entry = entry.map_err(|fault| match fault.cause {
            Cause::WrongDigest { .. } => "the file changed while it was being imported".to_owned(),
            _ => fault.to_string(),
        })?;
        let linked = store.add_key_for_object_blocking(&entry, key, url).map_err(|fault| fault.to_string())?;
        if linked.is_none() {
            return Err("the file could not be added to the cache".into());
        }
        Ok(ImportOutcome::Imported(*size))
    }
}

/// The packages that the known repositories list, by file name and size.
struct ListedPackages<'v>(HashMap<(&'v str, u64), Vec<(&'v PackageCatalogue, usize)>>);

impl<'v> ListedPackages<'v> {
    fn of_views(views: &'v [RepositoryView]) -> Self {
        let mut listed: HashMap<_, Vec<_>> = HashMap::new();
        for catalogue in views.iter().flat_map(|view| &view.catalogues) {
            for position in 0..catalogue.len() {
                let Some(package) = catalogue.package_summary(position) else { continue };
                let file_name = package.path.rsplit('/').next().unwrap_or(package.path);
                listed.entry((file_name, package.size)).or_default().push((&**catalogue, position));
            }
        }
        Self(listed)
    }

    /// Returns whether a file appears to be damaged: repositories list its name and size, but only with other digests.
    /// The name alone proves nothing, because distributions build different files under the same name.
    fn contradicts(&self, file_name: &str, size: u64, digest: &Digest) -> bool {
        let is_other = |listed: Digest| listed.algorithm() == Algorithm::Sha256 && listed != *digest;
        self.0.get(&(file_name, size)).is_some_and(|packages| {
            packages
                .iter()
                .all(|(catalogue, at)| catalogue.package_at_index(*at).and_then(|it| it.digest).is_some_and(is_other))
        })
    }
}
