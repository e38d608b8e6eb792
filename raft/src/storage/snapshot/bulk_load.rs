//! Bulk loading of a map from keys in ascending order, which is their order in checkpoints and
//! backups.
//!
//! `imbl` splits a full node in half when another key is inserted. With ascending keys, the first
//! half never receives another key, so every node but the last stays half empty. With a million
//! keys, that wastes 38 MiB. To avoid this, every second key is deferred until its node has been
//! split, and then fills that node.

use std::collections::VecDeque;

use imbl::OrdMap;

/// Number of deferred keys. It is more than twice the 16 keys of an `imbl` node, so a key's node
/// has been split by the time the key is inserted.
const DEFERRED_KEYS: usize = 40;

/// The deferred entries of a map that is being bulk loaded. Keys may arrive in any order, but each
/// at most once.
#[derive(Debug)]
pub(super) struct BulkLoader<K, V> {
    deferred: VecDeque<(K, V)>,
    defer_next: bool,
}

impl<K, V> Default for BulkLoader<K, V> {
    fn default() -> Self {
        Self { deferred: VecDeque::with_capacity(DEFERRED_KEYS + 1), defer_next: false }
    }
}

impl<K: Ord + Clone, V: Clone> BulkLoader<K, V> {
    /// Inserts the entry into `map`, either now or by [`BulkLoader::flush`] at the latest.
    pub(super) fn insert(&mut self, map: &mut OrdMap<K, V>, key: K, value: V) {
        self.defer_next = !self.defer_next;
        if self.defer_next {
            map.insert(key, value);
            return;
        }
        self.deferred.push_back((key, value));
        if self.deferred.len() > DEFERRED_KEYS
            && let Some((key, value)) = self.deferred.pop_front()
        {
            map.insert(key, value);
        }
    }

    /// Inserts all deferred entries into `map`.
    pub(super) fn flush(&mut self, map: &mut OrdMap<K, V>) {
        map.extend(self.deferred.drain(..));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local! {
        static CLONES: Cell<usize> = const { Cell::new(0) };
    }

    /// A key that counts its clones. `imbl` clones one key per node split.
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    struct Key(u32);

    impl Clone for Key {
        fn clone(&self) -> Self {
            CLONES.set(CLONES.get() + 1);
            Self(self.0)
        }
    }

    #[test]
    fn fills_nodes_densely() {
        const KEYS: u32 = 100_000;
        const NODE_KEYS: usize = 16;
        let keys = || (0..KEYS).map(Key);

        let mut plain = OrdMap::new();
        for key in keys() {
            plain.insert(key, ());
        }
        let nodes_plain = CLONES.take();
        assert!(
            nodes_plain > KEYS as usize / NODE_KEYS * 19 / 10,
            "expected half-empty nodes, found {nodes_plain} nodes"
        );

        let (mut map, mut loader) = (OrdMap::new(), BulkLoader::default());
        for key in keys() {
            loader.insert(&mut map, key, ());
        }
        loader.flush(&mut map);
        let nodes = CLONES.take();
        assert!(
            nodes < KEYS as usize / NODE_KEYS * 11 / 10,
            "expected at most 10 % empty space, found {nodes} nodes"
        );
        assert!(map.keys().eq(plain.keys()));
    }

    #[test]
    fn inserts_every_key_in_any_order() {
        for keys in 0..200_u32 {
            let (mut map, mut loader) = (OrdMap::new(), BulkLoader::default());
            // 7919 is prime, so this is a permutation of the keys.
            for key in (0..keys).map(|key| (key * 7919) % keys) {
                loader.insert(&mut map, key, key);
            }
            loader.flush(&mut map);
            assert!(map.into_iter().eq((0..keys).map(|key| (key, key))), "{keys} keys");
        }
    }
}
