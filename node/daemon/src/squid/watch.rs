//! Decides when to rewrite Squid's configuration snippet. Rewrites are rate-limited, because Squid pauses for all users
//! while it reloads. This module does no I/O.

use std::time::Duration;

use imirror_base::os::clock::Timestamp;

/// The next step in keeping Squid's configuration snippet up to date.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnippetUpdateAction {
    Nothing,
    /// Write this text to the snippet file, and then reconfigure Squid.
    Write(String),
    /// Reconfigure Squid, because it has not loaded the current snippet file yet.
    Reconfigure,
}

/// A state machine that keeps Squid's configuration snippet up to date with as few reloads as possible.
#[derive(Debug)]
pub struct SquidReloadScheduler {
    /// The minimum time between reloads of Squid. In addition, the generated configuration must have differed from the
    /// file for this long before the file is rewritten, so that a node that is only restarting causes no reload.
    interval: Duration,
    written: Option<String>,
    /// Whether the snippet file has changed since Squid last loaded it.
    needs_reload: bool,
    last_reload_attempt: Option<Timestamp>,
    outdated_since: Option<Timestamp>,
}

impl SquidReloadScheduler {
    /// Creates the state machine. `written` is the snippet file's current content, or `None` if the file does not
    /// exist.
    pub fn new(interval: Duration, written: Option<String>) -> Self {
        Self { interval, written, needs_reload: false, last_reload_attempt: None, outdated_since: None }
    }

    /// Decides whether to rewrite Squid's configuration snippet or to reload Squid. `snippet` is the text for the
    /// current list of nodes. It is `None` if the node did not respond, in which case the existing file is kept.
    pub fn next_action(&mut self, now: Timestamp, snippet: Option<String>) -> SnippetUpdateAction {
        let Some(snippet) = snippet.filter(|snippet| self.written.as_ref() != Some(snippet)) else {
            self.outdated_since = None;
            return self.pending_reconfigure_action(now);
        };
        let since = *self.outdated_since.get_or_insert(now);
        // If the snippet file does not exist yet, write it immediately, because Squid cannot start while an included
        // file is missing.
        let is_due =
            self.written.is_none() || (now.since(since) >= self.interval && self.has_reload_interval_elapsed(now));
        if is_due { SnippetUpdateAction::Write(snippet) } else { self.pending_reconfigure_action(now) }
    }

    /// Records that `text` has been written to the snippet file.
    pub fn record_snippet_written(&mut self, text: String) {
        self.written = Some(text);
        self.needs_reload = true;
        self.outdated_since = None;
    }

    /// Records an attempt to reconfigure Squid. `succeeded` is true if Squid loaded the snippet file.
    pub fn record_reconfigure_attempt(&mut self, now: Timestamp, succeeded: bool) {
        self.needs_reload = !succeeded;
        self.last_reload_attempt = Some(now);
    }

    fn pending_reconfigure_action(&self, now: Timestamp) -> SnippetUpdateAction {
        if self.needs_reload && self.has_reload_interval_elapsed(now) {
            SnippetUpdateAction::Reconfigure
        } else {
            SnippetUpdateAction::Nothing
        }
    }

    fn has_reload_interval_elapsed(&self, now: Timestamp) -> bool {
        self.last_reload_attempt.is_none_or(|attempt| now.since(attempt) >= self.interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls `next_action` once per simulated second and returns each resulting action with its time in seconds.
    fn simulate_polling(
        scheduler: &mut SquidReloadScheduler,
        from: u64,
        snippets: &[Option<&str>],
        reload_succeeds: bool,
    ) -> Vec<(u64, String)> {
        let mut actions = Vec::new();
        for (second, snippet) in (from..).zip(snippets) {
            let now = Timestamp(second * 1000);
            match scheduler.next_action(now, snippet.map(ToOwned::to_owned)) {
                SnippetUpdateAction::Nothing => continue,
                SnippetUpdateAction::Write(text) => {
                    actions.push((second, text.clone()));
                    scheduler.record_snippet_written(text);
                }
                SnippetUpdateAction::Reconfigure => actions.push((second, "again".into())),
            }
            scheduler.record_reconfigure_attempt(now, reload_succeeds);
        }
        actions
    }

    fn example_scheduler(written: Option<&str>) -> SquidReloadScheduler {
        SquidReloadScheduler::new(Duration::from_secs(60), written.map(ToOwned::to_owned))
    }

    #[test]
    fn first_snippet_is_written_immediately_and_only_once() {
        let mut new = example_scheduler(None);
        assert_eq!(simulate_polling(&mut new, 0, &[None, Some("a"), Some("a"), None], true), [(1, "a".into())]);
        assert_eq!(simulate_polling(&mut example_scheduler(Some("a")), 0, &[Some("a"); 100], true), []);
    }

    #[test]
    fn brief_change_does_not_rewrite_the_file() {
        let restarting: Vec<_> = (0..600).map(|i| Some(if i % 60 == 0 { "a" } else { "b" })).collect();
        assert_eq!(simulate_polling(&mut example_scheduler(Some("a")), 0, &restarting, true), []);
        let with_failed_poll = [&[Some("b"); 50][..], &[None], &[Some("b"); 50]].concat();
        assert_eq!(simulate_polling(&mut example_scheduler(Some("a")), 0, &with_failed_poll, true), []);
        assert_eq!(simulate_polling(&mut example_scheduler(Some("a")), 0, &[Some("b"); 99], true), [(60, "b".into())]);
    }

    #[test]
    fn frequent_changes_reload_squid_at_most_once_per_interval() {
        let texts: Vec<String> = (0..600).map(|i| format!("{}", i / 20)).collect();
        let snippets: Vec<_> = texts.iter().map(|text| Some(&**text)).collect();
        let actions = simulate_polling(&mut example_scheduler(Some("")), 0, &snippets, true);
        assert!(actions.len() >= 7 && actions.windows(2).all(|pair| pair[1].0 - pair[0].0 >= 60), "{actions:?}");
    }

    #[test]
    fn failed_reload_is_retried_even_while_the_node_is_down() {
        let mut scheduler = example_scheduler(None);
        assert_eq!(simulate_polling(&mut scheduler, 0, &[Some("a"); 3], false), [(0, "a".into())]);
        assert_eq!(simulate_polling(&mut scheduler, 3, &[None; 60], false), [(60, "again".into())]);
        assert_eq!(simulate_polling(&mut scheduler, 63, &[Some("a"); 100], true), [(120, "again".into())]);
    }
}
