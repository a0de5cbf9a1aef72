//! Finds the packages that have or provide a name, without keeping the names in memory.

use std::hash::{DefaultHasher, Hash, Hasher};

/// Maps package names and provided names, such as virtual packages, to the positions of packages in a package index.
/// Each entry takes 8 bytes.
#[derive(Debug)]
pub struct PackageNameIndex {
    /// Pairs of a name's hash and a package's position, in ascending order.
    entries: Vec<(u32, u32)>,
}

impl PackageNameIndex {
    /// Returns, in ascending order, the positions of the packages that may have or provide `name`. Hash collisions can
    /// cause false positives.
    pub fn positions_for(&self, name: &str) -> impl Iterator<Item = usize> + use<'_> {
        let target_hash = name_hash(name);
        let from = self.entries.partition_point(|(hash, _)| *hash < target_hash);
        let entries = self.entries[from..].iter().take_while(move |(hash, _)| *hash == target_hash);
        entries.map(|(_, position)| *position as usize)
    }
}

impl<N: AsRef<str>> FromIterator<(N, usize)> for PackageNameIndex {
    /// Builds the index from pairs of a name and the position of a package that has or provides that name.
    fn from_iter<I: IntoIterator<Item = (N, usize)>>(names: I) -> Self {
        let entry = |(name, position): (N, usize)| Some((name_hash(name.as_ref()), u32::try_from(position).ok()?));
        let mut entries: Vec<_> = names.into_iter().filter_map(entry).collect();
        entries.sort_unstable();
        entries.dedup();
        entries.shrink_to_fit();
        Self { entries }
    }
}

fn name_hash(name: &str) -> u32 {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    (hasher.finish() >> 32) as u32
}
