//! What administrators have declared for the whole site, for a limited time. Servers exchange their copies, and the later
//! declaration about a subject wins, so all of them agree whatever the order of the exchanges.

use std::collections::BTreeMap;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use serde::{Deserialize, Serialize};

pub const DECLARATION_PERIOD_MAX: Duration = Duration::from_secs(90 * 24 * 3600);

/// The limit for the names of all declarations. The oldest are dropped.
pub const DECLARED_PACKAGES_MAX: usize = 1000;

/// A declaration that has ended is kept, because it overrides the earlier one of a server that was down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Declaration {
    pub made_at: Timestamp,
    pub(crate) until: Timestamp,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Declarations {
    pub offline: Declaration,
    /// The packages that every server keeps, by name or pattern.
    pub packages: BTreeMap<String, Declaration>,
}

impl Declaration {
    /// Returns a declaration that overrides this one, even if this one comes from a server whose clock is ahead.
    pub fn replacement(self, now: Timestamp, period: Duration) -> Self {
        // Without a period, the declaration must also have ended on a server whose clock is behind.
        let until = if period.is_zero() { Timestamp::default() } else { now + period };
        Self { made_at: now.max(self.made_at + Duration::from_millis(1)), until }
    }

    /// Returns the end, unless it has passed. An end that only a wrong clock explains does not count either.
    pub fn end_if_in_force(self, now: Timestamp) -> Option<Timestamp> {
        (now < self.until && self.until.since(now) <= 2 * DECLARATION_PERIOD_MAX).then_some(self.until)
    }
}

impl Declarations {
    pub fn merge(&mut self, other: &Self) {
        self.offline = self.offline.max(other.offline);
        for (name, theirs) in &other.packages {
            let own = self.packages.entry(name.clone()).or_default();
            *own = (*own).max(*theirs);
        }
        self.drop_oldest_packages();
    }

    /// Replaces the declarations for `names`, and keeps those for other packages.
    pub fn declare_packages(&mut self, names: &[String], now: Timestamp, period: Duration) {
        let declaration = self.packages.values().copied().max().unwrap_or_default().replacement(now, period);
        self.packages.extend(names.iter().map(|name| (name.clone(), declaration)));
        self.drop_oldest_packages();
    }

    fn drop_oldest_packages(&mut self) {
        if self.packages.len() > DECLARED_PACKAGES_MAX {
            let mut packages = Vec::from_iter(std::mem::take(&mut self.packages));
            packages.sort_by_key(|(_, declaration)| std::cmp::Reverse(*declaration));
            self.packages = packages.into_iter().take(DECLARED_PACKAGES_MAX).collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Each step is a command at one of three servers, whose clocks differ by an hour.
        #[test]
        fn last_command_wins_at_all_servers_whatever_their_clocks(
            steps in prop::collection::vec((0..3_usize, 0..3_u64), 1..20),
        ) {
            let mut servers = [(); 3].map(|()| Declarations::default());
            for (server, days) in steps {
                let now = Timestamp(1_800_000_000_000 + server as u64 * 3_600_000);
                let earlier = servers.clone();
                servers[server].offline = servers[server].offline.replacement(now, Duration::from_secs(days * 86_400));
                let latest = servers[server].clone();
                for (index, other) in servers.iter_mut().enumerate() {
                    other.merge(&latest);
                    other.merge(&earlier[server]);
                    let now = Timestamp(1_800_000_000_000 + index as u64 * 3_600_000);
                    prop_assert_eq!(&*other, &latest);
                    prop_assert_eq!(other.offline.end_if_in_force(now).is_some(), days > 0);
                }
            }
        }
    }

    #[test]
    fn declaration_ends_on_time_and_an_absurd_end_does_not_count() {
        let now = Timestamp(1_800_000_000_000);
        let declared = Declaration::default().replacement(now, DECLARATION_PERIOD_MAX);
        assert_eq!(declared.end_if_in_force(now), Some(declared.until));
        assert_eq!(declared.end_if_in_force(declared.until), None);
        assert_eq!(Declaration { until: Timestamp(u64::MAX), ..declared }.end_if_in_force(now), None);
    }

    #[test]
    fn packages_of_two_courses_are_merged_and_end_separately() {
        let now = Timestamp(1_800_000_000_000);
        let [mut first, mut second] = [(); 2].map(|()| Declarations::default());
        first.declare_packages(&["vlc".into()], now, Duration::from_secs(60));
        second.declare_packages(&["gimp".into()], now, Duration::from_secs(60));
        second.merge(&first);
        second.declare_packages(&["vlc".into()], now, Duration::ZERO);
        first.merge(&second);
        let in_force = first.packages.iter().filter(|(_, it)| it.end_if_in_force(now).is_some());
        assert_eq!(Vec::from_iter(in_force.map(|(name, _)| name)), ["gimp"]);
    }
}
