//! Decides when to rewrite Squid's configuration snippet. Rewrites are rate-limited, because Squid pauses for all users
//! while it reloads. This module does no I/O.

use std::time::Duration;

use crate::os::clock::Timestamp;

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
    unread: bool,
    tried_at: Option<Timestamp>,
    outdated_since: Option<Timestamp>,
}

impl SquidReloadScheduler {
    /// Creates the state machine. `written` is the snippet file's current content, or `None` if the file does not
    /// exist.
    pub fn new(every: Duration, written: Option<String>) -> Self {
        Self { interval: every, written, unread: false, tried_at: None, outdated_since: None }
    }

    /// Decides whether to rewrite Squid's configuration snippet or to reload Squid. `wanted` is the snippet for the
    /// current list of nodes. It is `None` if the node did not respond, in which case the existing file is kept.
    pub fn next_action(&mut self, now: Timestamp, wanted: Option<String>) -> SnippetUpdateAction {
        let Some(wanted) = wanted.filter(|wanted| self.written.as_ref() != Some(wanted)) else {
            self.outdated_since = None;
            return self.pending_reconfigure_action(now);
        };
        let since = *self.outdated_since.get_or_insert(now);
        // If the snippet file does not exist yet, write it immediately, because Squid cannot start while an included
        // file is missing.
        let is_due =
            self.written.is_none() || now.since(since) >= self.interval && self.has_reload_interval_elapsed(now);
        if is_due { SnippetUpdateAction::Write(wanted) } else { self.pending_reconfigure_action(now) }
    }

    /// Records that `text` has been written to the snippet file.
    pub fn record_snippet_written(&mut self, text: String) {
        (self.written, self.unread, self.outdated_since) = (Some(text), true, None);
    }

    /// Records an attempt to reconfigure Squid. `read` is true if Squid loaded the snippet file.
    pub fn record_reconfigure_attempt(&mut self, now: Timestamp, read: bool) {
        (self.unread, self.tried_at) = (!read, Some(now));
    }

    fn pending_reconfigure_action(&self, now: Timestamp) -> SnippetUpdateAction {
        if self.unread && self.has_reload_interval_elapsed(now) {
            SnippetUpdateAction::Reconfigure
        } else {
            SnippetUpdateAction::Nothing
        }
    }

    fn has_reload_interval_elapsed(&self, now: Timestamp) -> bool {
        self.tried_at.is_none_or(|then| now.since(then) >= self.interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls `next_action` once per simulated second and returns each resulting action with its time in seconds.
    fn simulate_polling(
        watch: &mut SquidReloadScheduler,
        from: u64,
        looks: &[Option<&str>],
        squid_reads: bool,
    ) -> Vec<(u64, String)> {
        let mut done = Vec::new();
        for (second, wanted) in (from..).zip(looks) {
            let now = Timestamp(second * 1000);
            match watch.next_action(now, wanted.map(ToOwned::to_owned)) {
                SnippetUpdateAction::Nothing => continue,
                SnippetUpdateAction::Write(text) => {
                    done.push((second, text.clone()));
                    watch.record_snippet_written(text);
                }
                SnippetUpdateAction::Reconfigure => done.push((second, "again".into())),
            }
            watch.record_reconfigure_attempt(now, squid_reads);
        }
        done
    }

    fn example_watcher(written: Option<&str>) -> SquidReloadScheduler {
        SquidReloadScheduler::new(Duration::from_secs(60), written.map(ToOwned::to_owned))
    }

    #[test]
    fn first_snippet_is_written_immediately_and_only_once() {
        let mut new = example_watcher(None);
        assert_eq!(simulate_polling(&mut new, 0, &[None, Some("a"), Some("a"), None], true), [(1, "a".into())]);
        assert_eq!(simulate_polling(&mut example_watcher(Some("a")), 0, &[Some("a"); 100], true), []);
    }

    #[test]
    fn brief_change_does_not_rewrite_the_file() {
        let restarting: Vec<_> = (0..600).map(|i| Some(if i % 60 == 0 { "a" } else { "b" })).collect();
        assert_eq!(simulate_polling(&mut example_watcher(Some("a")), 0, &restarting, true), []);
        let silent = [&[Some("b"); 50][..], &[None], &[Some("b"); 50]].concat();
        assert_eq!(simulate_polling(&mut example_watcher(Some("a")), 0, &silent, true), []);
        assert_eq!(simulate_polling(&mut example_watcher(Some("a")), 0, &[Some("b"); 99], true), [(60, "b".into())]);
    }

    #[test]
    fn frequent_changes_reload_squid_at_most_once_per_interval() {
        let texts: Vec<String> = (0..600).map(|i| format!("{}", i / 20)).collect();
        let looks: Vec<_> = texts.iter().map(|text| Some(&**text)).collect();
        let done = simulate_polling(&mut example_watcher(Some("")), 0, &looks, true);
        assert!(done.len() >= 7 && done.windows(2).all(|two| two[1].0 - two[0].0 >= 60), "{done:?}");
    }

    #[test]
    fn failed_reload_is_retried_even_while_the_node_is_down() {
        let mut watch = example_watcher(None);
        assert_eq!(simulate_polling(&mut watch, 0, &[Some("a"); 3], false), [(0, "a".into())]);
        assert_eq!(simulate_polling(&mut watch, 3, &[None; 60], false), [(60, "again".into())]);
        assert_eq!(simulate_polling(&mut watch, 63, &[Some("a"); 100], true), [(120, "again".into())]);
    }
}
