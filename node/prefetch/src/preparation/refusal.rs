//! Decides whether the packages of `imirror prefetch run PACKAGE` are refused before their download.

use imirror_base::config::keys::closest_spelling;
use imirror_content::repository::RepositoryView;
use imirror_telemetry::text::format_bytes;

use crate::plan::PrefetchPlan;

/// Returns how many bytes of a cache the declared packages can take. The rest is for their next versions, their metadata
/// and the clients' other downloads.
pub(super) fn declared_bytes_max(cache_size: u64) -> u64 {
    cache_size / 2
}

/// Returns why `names` are refused. `plan` also has the packages that were declared earlier, and `smallest_cache` is the
/// name and the cache size of a server.
pub(super) fn explain_refusal(
    names: &[String],
    plan: &PrefetchPlan,
    views: &[RepositoryView],
    smallest_cache: &(String, u64),
) -> Option<String> {
    let catalogues = || views.iter().flat_map(|view| &view.catalogues);
    if catalogues().next().is_none() && plan.files.is_empty() {
        return Some(
            "the site has no package index yet. Run `apt update` or `dnf makecache` once on a client that uses the \
             cache, and repeat this command"
                .into(),
        );
    }

    let describe_unknown = |name: &String| {
        let known = catalogues().flat_map(|it| (0..it.len()).filter_map(|index| Some(it.package_summary(index)?.name)));
        match closest_spelling(name, known) {
            Some(similar) => format!("{name} (did you mean {similar}?)"),
            None => name.clone(),
        }
    };
    let unknown = Vec::from_iter(names.iter().filter(|name| plan.missing.contains(name)).map(describe_unknown));
    if !unknown.is_empty() {
        return Some(format!(
            "no repository that clients use has {}. Check the spelling, or refresh the package's repository once on a \
             client. No package was downloaded",
            unknown.join(", ")
        ));
    }

    let (server, cache_size) = smallest_cache;
    let bytes = plan.files.iter().map(|file| file.size).fold(0, u64::saturating_add);
    if plan.is_truncated || bytes > declared_bytes_max(*cache_size) {
        return Some(format!(
            "the packages do not fit. With their dependencies and any that were prefetched by name earlier, they take \
             {}{}, and {server} can keep {}, which is half of its cache. Name fewer packages, or increase `cache_size` \
             there. No package was downloaded",
            if plan.is_truncated { "more than " } else { "" },
            format_bytes(bytes),
            format_bytes(declared_bytes_max(*cache_size))
        ));
    }
    None
}
