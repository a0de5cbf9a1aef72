//! Decides which copy of repository content a client gets. Where the copy is makes no difference: it can be prepared for
//! the fast path, stored, still arriving, on a peer or in another zone.
//!
//! **Either a digest makes the content certain, or upstream decides**, within the limits of a [`FreshnessPolicy`].
//!
//! A digest is certain if the URL contains it, or if the current metadata lists it and the package was not recently
//! rebuilt under its name. Any other copy needs a *confirmation*: upstream has sent the copy, or has revalidated it.
//!
//! 1. [`requirement`] derives what a request needs from its URL, its headers and the repository's metadata.
//! 2. [`judge`] compares one copy with that requirement.
//! 3. [`after_revalidation`] decides about a copy once upstream has confirmed it, or has failed to do so.
//!
//! Every response from a copy requires a [`Permit`]. For repository content, only this module creates one. A guess, such
//! as the newest of several listed builds, confirms nothing. It only chooses among the site's copies if
//! upstream fails.

pub mod damage;

use std::time::Duration;

use imirror_base::config::FreshnessWindow;
use imirror_base::os::clock::Timestamp;

use super::FileVersion;
use super::listed_versions::ListedVersions;
use super::packages::{RequestDirectives, remaining_explicit_lifetime};
use crate::family::{
    ContentClass, ExpectedChecksum, ExpectedContent, UrlClassification, VersionSelector, classify_url,
    file_name_has_version, is_released, signed_package,
};
use crate::{Digest, Url};

/// The longest time for which a package whose digest is unknown is served without revalidation, whatever lifetime
/// upstream specifies. CDNs often specify a year for every file.
const UPSTREAM_LIFETIME_MAX: Duration = Duration::from_secs(3600);

/// How long the confirmation with which a download began also counts for other requests for the file. Many simultaneous
/// clients therefore cause only one upstream request.
const SHARED_CONFIRMATION_AGE_MAX: Duration = Duration::from_secs(10);

/// Returns what a request for `url` at the time `now` needs: a digest if one is certain, and otherwise a confirmation.
pub fn requirement(
    url: &Url,
    classification: &UrlClassification,
    directives: RequestDirectives,
    listed: ListedVersions,
    policy: FreshnessPolicy,
    now: Timestamp,
) -> Requirement {
    let mut expected = classification.expected_content();
    if let Some(checksum) = certain_checksum(classification, directives, &listed) {
        expected = expected.with_checksum(checksum);
    } else if is_versioned_package(&expected) {
        let has_been_rebuilt = listed.has_several_builds() || listed.differs_on_other_mirror;
        let has_fixed_version = if policy.keep_fresh.is_some() { is_released(url) } else { file_name_has_version(url) };
        if has_been_rebuilt || !has_fixed_version {
            expected.selector = VersionSelector::Current;
        }
    }
    Requirement::new(expected, directives, listed, policy, now)
}

/// Returns the listed checksum that the client certainly expects, if there is one.
fn certain_checksum<'a>(
    classification: &UrlClassification,
    directives: RequestDirectives,
    listed: &'a ListedVersions,
) -> Option<&'a ExpectedChecksum> {
    if listed.for_refresh.is_some() && !listed.is_disputed {
        return listed.for_refresh.as_ref();
    }
    let current = listed.current.as_ref();
    // Firmware and boot loaders read no metadata.
    if classification.is_installer {
        return current;
    }
    match classification.class {
        // If the package has been rebuilt under its name, the client may have the metadata of either build.
        ContentClass::Package if listed.has_several_builds() => None,
        // The node may not contact upstream, and so cannot find out whether its top-level metadata is current.
        ContentClass::MutableMetadata if directives.only_if_cached => None,
        ContentClass::Package | ContentClass::MutableMetadata => current,
        ContentClass::ImmutableMetadata | ContentClass::Other if listed.has_several_builds() => current,
        ContentClass::ImmutableMetadata | ContentClass::Other => listed.newest(),
    }
}

fn is_versioned_package(expected: &ExpectedContent) -> bool {
    expected.class == ContentClass::Package && expected.selector == VersionSelector::Immutable
}

/// Returns how old a confirmation may be, or `None` if upstream's headers decide that.
fn confirmation_age_max(
    window: FreshnessWindow,
    expected: &ExpectedContent,
    directives: RequestDirectives,
    listed: &ListedVersions,
) -> Option<Duration> {
    if window == FreshnessWindow::Immutable {
        return Some(Duration::MAX);
    }
    if directives.revalidate {
        return Some(Duration::ZERO);
    }
    if let FreshnessWindow::For(period) = window {
        return Some(period);
    }
    let is_in_doubt = expected.may_change() || directives.has_local_copy || !listed.retained.is_empty();
    is_in_doubt.then_some(Duration::ZERO)
}

/// Returns the time before which no confirmation counts, if there is one.
fn earliest_confirmation(
    window: FreshnessWindow,
    expected: &ExpectedContent,
    directives: RequestDirectives,
    listed: &ListedVersions,
    now: Timestamp,
) -> Option<Timestamp> {
    // Package managers demand the revalidation of all metadata, but simultaneous requests must still share one.
    if expected.class != ContentClass::Package || window == FreshnessWindow::Immutable {
        return None;
    }
    if directives.revalidate {
        return Some(listed.arrived_at.max(now));
    }
    if matches!(window, FreshnessWindow::For(_)) && !expected.may_change() {
        return None;
    }
    Some(if listed.is_being_replaced { now } else { listed.arrived_at })
}

/// Compares a copy with what the request needs.
pub fn judge<'a>(needed: &'a Requirement, copy: CopyFacts<'_>) -> Verdict<'a> {
    judge_at(needed, copy, needed.requested_at)
}

/// Like [`judge`], for a repetition of the request at the time `requested_at`, while the metadata is unchanged.
pub fn judge_at<'a>(needed: &'a Requirement, copy: CopyFacts<'_>, requested_at: Timestamp) -> Verdict<'a> {
    if let Some(checksum) = checksum_to_match(needed, copy)
        && let Some(objection) = objection_by_checksum(checksum, copy.version)
    {
        return objection;
    }
    // Either a digest makes the content certain, or upstream decides.
    if let Some(checksum) = needed.expected.checksum()
        && (needed.is_guess || !has_other_signature(checksum, copy.version))
    {
        return Verdict::Serve(Permit { is_stale: needed.is_guess });
    }
    judge_by_confirmation(needed, copy, requested_at)
}

/// Returns whether a copy with the listed digest has another size, like an Alpine package that was signed again.
/// `apk fetch` relies on the listed size, and only upstream can show whether the copy or the index is outdated.
fn has_other_signature(checksum: &ExpectedChecksum, copy: FileVersion<'_>) -> bool {
    !checksum.digest.identifies_exact_bytes()
        && copy.total.zip(checksum.size).is_some_and(|(actual, listed)| actual != listed)
}

/// Returns the checksum that the copy must match, if there is one.
fn checksum_to_match<'a>(needed: &'a Requirement, copy: CopyFacts<'_>) -> Option<&'a ExpectedChecksum> {
    if let Some(certain) = needed.expected.checksum() {
        return Some(certain);
    }
    // A running download can be verified only at its end. The client would have to wait, or download the file again.
    if copy.is_arriving {
        return None;
    }
    // Validators cannot expose damage, or a rebuild with the same size and date. A listed checksum can.
    needed.listed.checksum_to_prove(copy.version)
}

/// Returns `None` if the copy is known to match `checksum`, and otherwise whether to refuse the copy or to verify it.
fn objection_by_checksum<'a>(checksum: &'a ExpectedChecksum, copy: FileVersion<'_>) -> Option<Verdict<'a>> {
    if copy.digest == Some(&checksum.digest) {
        return None;
    }
    let has_other_digest = copy.digest.is_some_and(|digest| digest.algorithm() == checksum.digest.algorithm());
    let has_other_size = copy.total.zip(checksum.exact_size()).is_some_and(|(actual, listed)| actual != listed);
    if has_other_digest || has_other_size { Some(Verdict::Refuse) } else { Some(Verdict::Verify(&checksum.digest)) }
}

/// Judges a copy without a certain digest by how recently upstream has confirmed it.
fn judge_by_confirmation(needed: &Requirement, copy: CopyFacts<'_>, requested_at: Timestamp) -> Verdict<'static> {
    if !copy.is_plain_file {
        return Verdict::Refuse;
    }
    if copy.confirmed_at < needed.not_before {
        return Verdict::Revalidate;
    }
    let confirmed_at = match needed.confirmed_at_most {
        Some(limit) if !copy.is_arriving && !copy.is_confirmed_during_request => copy.confirmed_at.min(limit),
        _ => copy.confirmed_at,
    };
    let is_fresh = confirmed_at > requested_at || requested_at.since(confirmed_at) < needed.max_age_of(copy);
    if is_fresh {
        return Verdict::Serve(Permit { is_stale: false });
    }
    let accepts_stale = needed.directives.only_if_cached && !needed.directives.revalidate;
    if accepts_stale {
        return Verdict::Serve(Permit { is_stale: true });
    }
    Verdict::Revalidate
}

/// Decides whether a copy may be served after upstream has been contacted for the request.
pub fn after_revalidation(needed: &Requirement, copy: CopyFacts<'_>, upstream: UpstreamResult) -> Option<Permit> {
    match (judge(needed, copy), upstream) {
        (Verdict::Serve(permit), _) => Some(permit),
        (Verdict::Revalidate, UpstreamResult::Confirmed) => Some(Permit { is_stale: false }),
        (Verdict::Revalidate, UpstreamResult::Unconfirmed) => Some(Permit { is_stale: true }),
        (Verdict::Verify(_) | Verdict::Refuse, _) => None,
    }
}

/// The administrator's settings for how long a confirmation of one URL lasts.
#[derive(Debug, Clone, Copy)]
pub struct FreshnessPolicy {
    pub metadata: FreshnessWindow,
    pub package: FreshnessWindow,
    /// The `keep_fresh` period of the named repository that contains the URL.
    pub keep_fresh: Option<Duration>,
}

/// What one request needs of a copy.
#[derive(Debug, Clone)]
pub struct Requirement {
    /// The kind of content, with its digest if that is certain.
    pub expected: ExpectedContent,
    pub directives: RequestDirectives,
    pub listed: ListedVersions,
    pub requested_at: Timestamp,
    /// Without a digest, upstream must have confirmed the copy at or after this time.
    not_before: Timestamp,
    /// Without a digest, the confirmation must also be younger than this. `None` leaves the limit to upstream's headers.
    max_age: Option<Duration>,
    /// A stored copy's confirmation counts as no later than this. See [`Self::confirmed_no_later_than`].
    confirmed_at_most: Option<Timestamp>,
    /// Whether the digest is only the most likely one. See [`Self::fallback`].
    is_guess: bool,
    /// Whether validators must not confirm a stored copy. See [`Self::requiring_new_download`].
    pub suspects_damage: bool,
}

impl Requirement {
    /// Returns the requirement for content whose digest, or the lack of one, is already settled.
    pub fn new(
        expected: ExpectedContent,
        mut directives: RequestDirectives,
        listed: ListedVersions,
        policy: FreshnessPolicy,
        now: Timestamp,
    ) -> Self {
        let mut window = if expected.may_change() { policy.metadata } else { policy.package };
        if let Some(period) = policy.keep_fresh
            && is_versioned_package(&expected)
        {
            window = FreshnessWindow::For(period);
            // Maven demands a revalidation with every request.
            directives.revalidate = false;
        }
        let max_age = confirmation_age_max(window, &expected, directives, &listed);
        let not_before = earliest_confirmation(window, &expected, directives, &listed, now).unwrap_or_default();
        Self {
            expected,
            directives,
            listed,
            requested_at: now,
            not_before,
            max_age,
            confirmed_at_most: None,
            is_guess: false,
            suspects_damage: false,
        }
    }

    /// Returns whether the file can change, and is nevertheless served for a period after each confirmation.
    pub fn has_metadata_period(&self) -> bool {
        self.expected.may_change() && self.max_age.is_some_and(|period| !period.is_zero())
    }

    /// Returns this requirement for a client whose mirror last confirmed the file at `time`. Any later confirmation of
    /// the stored copy is another mirror's.
    pub fn confirmed_no_later_than(self, time: Timestamp) -> Self {
        Self { confirmed_at_most: Some(time), ..self }
    }

    /// Returns whether neither a digest nor a period of freshness can replace upstream's confirmation.
    pub fn is_always_confirmed(&self) -> bool {
        self.expected.digest().is_none() && self.max_age == Some(Duration::ZERO)
    }

    /// Returns whether a digest exposes any damage of a copy.
    pub fn is_verifiable(&self) -> bool {
        self.expected.digest().is_some() || self.listed.current.is_some()
    }

    /// Returns whether [`damage`] judges the copy of `url` for every request. A distribution's package is exempt until a
    /// package manager repeats its request, because the package index normally exposes damage.
    pub fn is_examined_for_damage(&self, url: &Url) -> bool {
        if self.is_verifiable() {
            return false;
        }
        let UrlClassification { class, family, is_installer, .. } = classify_url(url);
        let has_indexes = family.is_some_and(|family| family.metadata_format().is_some());
        let is_signature = signed_package(url).is_some();
        let is_distribution_package = has_indexes && class == ContentClass::Package && !is_installer && !is_signature;
        !is_distribution_package
    }

    /// Returns this requirement for a client that may have rejected the site's copy. The file must then be downloaded
    /// again, as it would be without a node, unless a digest can verify the copy or the client is resuming it.
    pub fn suspecting_damage(self) -> Self {
        let is_settled = self.is_verifiable() || self.directives.has_local_copy;
        if is_settled { self } else { self.requiring_new_download() }
    }

    /// Returns this requirement for a copy that may be damaged, and is therefore served only if upstream fails.
    pub fn requiring_new_download(self) -> Self {
        Self { max_age: Some(Duration::ZERO), suspects_damage: true, ..self }
    }

    /// Returns what to look for within the site if upstream cannot decide, because it fails or has deleted the package.
    pub fn fallback(&self) -> Option<Self> {
        let checksum = self.listed.newest()?;
        let is_undecided = self.expected.class == ContentClass::Package && self.expected.digest().is_none();
        if !is_undecided || self.directives.only_if_cached {
            return None;
        }
        Some(Self {
            expected: self.expected.clone().with_checksum(checksum),
            directives: RequestDirectives { only_if_cached: true, ..self.directives },
            is_guess: true,
            ..self.clone()
        })
    }

    /// Returns whether `copy` may be preferred for a while if all mirrors have an older version, because they may be
    /// lagging. A package is not preferred if its metadata may list the older build.
    pub fn may_prefer_newer(&self, copy: CopyFacts<'_>) -> bool {
        if self.expected.class != ContentClass::Package {
            return true;
        }
        self.listed.retained.is_empty() && copy.confirmed_at >= self.not_before
    }

    /// Returns whether a parent cache must not respond from its own copy.
    pub fn distrusts_parent_caches(&self) -> bool {
        let is_build_uncertain = self.expected.digest().is_none() && self.listed.has_several_builds();
        self.directives.revalidate || is_build_uncertain
    }

    /// Returns how old another node's confirmation may be.
    pub fn accepted_confirmation_age(&self) -> Duration {
        self.max_age.unwrap_or_default().min(self.requested_at.since(self.not_before))
    }

    /// Returns whether the same request from any other client has the same requirement.
    pub fn is_same_for_all_clients(&self) -> bool {
        let ListedVersions { for_refresh, current, .. } = &self.listed;
        if self.expected.may_change() || self.is_guess {
            return false;
        }
        // An index that has changed has another version in the fallback for outages.
        let is_changed_index = self.expected.class == ContentClass::MutableMetadata && self.listed.has_several_builds();
        !is_changed_index && (for_refresh.is_none() || for_refresh == current)
    }

    /// Returns how long a confirmation of `copy` lasts.
    fn max_age_of(&self, copy: CopyFacts<'_>) -> Duration {
        let max_age = self.max_age.unwrap_or_else(|| lifetime_from_upstream(copy.version));
        if copy.is_arriving || copy.is_confirmed_during_request {
            max_age.max(SHARED_CONFIRMATION_AGE_MAX)
        } else {
            max_age
        }
    }
}

/// Returns how long upstream's headers allow a copy to be served without revalidation.
fn lifetime_from_upstream(copy: FileVersion<'_>) -> Duration {
    // A copy with a digest has once been listed in metadata, whose successor may list another build.
    if copy.digest.is_some() {
        return Duration::ZERO;
    }
    remaining_explicit_lifetime(copy.headers).unwrap_or_default().min(UPSTREAM_LIFETIME_MAX)
}

/// Describes a copy on this node or on a peer. A *copy* is a file that is cached or still being downloaded.
#[derive(Debug, Clone, Copy)]
pub struct CopyFacts<'a> {
    /// The digest in this version is one that the copy has, or against which it is being verified.
    pub version: FileVersion<'a>,
    /// When upstream last sent or confirmed this version.
    pub confirmed_at: Timestamp,
    /// Whether the copy is a running download for which upstream has sent or confirmed the file.
    pub is_arriving: bool,
    /// Whether a download or a revalidation of the copy has ended since the request began.
    pub is_confirmed_during_request: bool,
    /// The result of [`super::packages::is_plain_file`].
    pub is_plain_file: bool,
}

/// What to do with a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict<'a> {
    Serve(Permit),
    /// Compute the copy's digest with the algorithm of this one, and judge the copy again.
    Verify(&'a Digest),
    /// Serve the copy only with the result of [`after_revalidation`].
    Revalidate,
    /// The copy has the wrong digest or size, or may not be the file at all. It must not be revalidated, because upstream
    /// could respond with 304 even for a damaged copy.
    Refuse,
}

impl Verdict<'_> {
    pub fn permit(self) -> Option<Permit> {
        if let Self::Serve(permit) = self { Some(permit) } else { None }
    }
}

/// What upstream has shown about a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpstreamResult {
    /// Upstream has sent the copy, or has the same version.
    Confirmed,
    /// Upstream has failed, is silent, lacks the file, or has an older version that does not replace the copy.
    Unconfirmed,
}

/// The permission to build one response from one copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permit {
    is_stale: bool,
}

impl Permit {
    /// The permit with which `reuse.rs` serves content that belongs to no repository.
    pub(super) const BY_RFC9111: Self = Self { is_stale: false };

    /// Returns whether the copy may be another version than upstream's. A client then gets no range without `If-Range`,
    /// because it would join that range to the bytes of another version.
    pub fn is_stale(self) -> bool {
        self.is_stale
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod world;
