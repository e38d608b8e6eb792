//! Finds the allocations that keep mostly empty memory resident, and moves them.
//!
//! An allocator keeps a page for as long as one allocation in it survives, and uses its holes only for
//! that size. After scattered deletes, a state therefore takes far more than
//! [`State::memory_bytes`].
//!
//! **Design.** This is the evacuation of a garbage-first collector (Detlefs et al., 2004). A [`Census`]
//! sorts the state's allocations into *blocks* by their addresses, and an [`Evacuation`] copies
//! everything out of the emptiest ones. Addresses are all that it knows of the allocator, so it works with
//! any, and it never sees the memory of another state or of the application.
//!
//! - The old copies are freed together, at the end. Otherwise the thread's cache would hand each freed
//!   slot to the next copy.
//! - A page that receives a copy is one that the allocator is filling, so its contents stay.
//!
//! **Invariant.** Only addresses change. The hash, the dirty set, the sizes and every result stay the same.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet, VecDeque};

use imbl::OrdMap;
use smol_str::SmolStr;

use crate::command::key::Key;
use crate::state::ages::AgeList;
use crate::state::contents::State;
use crate::state::key_index::{KeyIndex, OldNode, Order};
use crate::state::memory::{AGE_LIST_ENTRY_BYTES, age_list_bytes, allocation_bytes, name_bytes};
use crate::state::record::Record;

/// The size of mimalloc's pages for small allocations. jemalloc's are smaller.
const BLOCK_BYTES: u64 = 64 << 10;
const PAGE_BYTES: u64 = 4 << 10;

fn page_of(address: usize) -> u64 {
    address as u64 / PAGE_BYTES
}

/// The allocations of a state in one block.
#[derive(Clone, Copy, Default)]
struct Block {
    live_bytes: u64,
    /// One bit for each page that has any of them.
    pages: u16,
}

impl Block {
    fn page_bytes(self) -> u64 {
        u64::from(self.pages.count_ones()) * PAGE_BYTES
    }

    /// Returns how full its pages are, in whole eighths. The other pages usually have other uses.
    fn density(self) -> u64 {
        8 * self.live_bytes / self.page_bytes()
    }

    /// Returns the memory that evacuating the block would free, if that is worth the copies.
    fn gap_bytes(self) -> u64 {
        match self.density() {
            // With so few survivors, the pages between them are probably theirs too.
            0..4 => BLOCK_BYTES - self.live_bytes,
            4..7 => self.page_bytes() - self.live_bytes,
            _ => 0,
        }
    }
}

/// A part of the state that is moved as a whole.
#[derive(Clone, Copy)]
enum Part<'a> {
    Record(&'a Record),
    /// The root of this subtree, and its depth.
    Node(&'a KeyIndex, usize),
    Ages(&'a SmolStr, &'a AgeList),
}

impl Part<'_> {
    fn visit_all<'a>(state: &'a State, mut visit: impl FnMut(Part<'a>)) {
        state.keys.iter().for_each(|record| visit(Part::Record(record)));
        for tree in state.index_trees.trees().chain([&state.keys]) {
            tree.visit_nodes(0, &mut |node, depth| visit(Part::Node(node, depth)));
        }
        state.ages.iter().for_each(|(name, list)| visit(Part::Ages(name, list)));
    }

    /// Passes `visit` the address and the size of each allocation.
    fn visit_allocations(self, mut visit: impl FnMut(usize, u64)) {
        match self {
            Self::Record(record) => {
                visit(record.heap_address(), allocation_bytes(record.allocation_bytes()));
            }
            Self::Node(node, _) => node.visit_allocations(&mut visit),
            Self::Ages(name, list) => {
                visit(std::ptr::from_ref(list).addr(), AGE_LIST_ENTRY_BYTES);
                if name.is_heap_allocated() {
                    visit(name.as_ptr().addr(), name_bytes(name.len()));
                }
                list.visit_chunks(visit);
            }
        }
    }
}

/// The blocks of a state, by number.
pub struct Census(HashMap<u64, Block>);

impl Census {
    /// Visits every item of `view`, and so blocks.
    pub fn of(view: &State) -> Self {
        let mut census = Self(HashMap::new());
        Part::visit_all(view, |part| {
            part.visit_allocations(|address, bytes| census.add(address as u64, bytes));
        });
        census
    }

    fn add(&mut self, mut address: u64, bytes: u64) {
        let end = address + bytes;
        while address < end {
            let page_end = (address + 1).next_multiple_of(PAGE_BYTES).min(end);
            let block = self.0.entry(address / BLOCK_BYTES).or_default();
            block.live_bytes += page_end - address;
            block.pages |= 1 << (address % BLOCK_BYTES / PAGE_BYTES);
            address = page_end;
        }
    }

    /// Returns the size of the gaps in all blocks, in bytes. Other allocations may use some of them.
    pub fn scattered_bytes(&self) -> u64 {
        self.0.values().map(|block| block.gap_bytes()).sum()
    }

    /// Plans to copy about `bytes_max` out of the emptiest blocks of `view`, which this census must
    /// describe. Visits every item, and so blocks.
    pub fn plan(&self, view: &State, bytes_max: u64) -> Evacuation {
        let mut sparse = Vec::from_iter(self.0.iter().filter(|(_, block)| block.gap_bytes() > 0));
        // Neighbours go together, because an allocator's pages can span blocks. The highest go first,
        // because jemalloc fills the lowest.
        sparse.sort_unstable_by_key(|(number, block)| (block.density() / 2, Reverse(**number)));
        let (mut plan, mut chosen, mut live_bytes) = (Evacuation::default(), HashSet::new(), 0);
        for (number, block) in sparse {
            live_bytes += block.live_bytes;
            if live_bytes > bytes_max {
                break;
            }
            chosen.insert(*number);
            plan.gap_bytes += block.gap_bytes();
        }
        // One chunk in a block costs the copy of its whole list.
        let mut age_bytes_left = bytes_max;
        Part::visit_all(view, |part| {
            let mut source = None;
            part.visit_allocations(|address, _| {
                if source.is_none() && chosen.contains(&(address as u64 / BLOCK_BYTES)) {
                    source = Some(page_of(address));
                }
            });
            let Some(source) = source else { return };
            let item = match part {
                Part::Record(record) => Some(Item::Record(record.clone())),
                Part::Node(node, depth) => {
                    node.first_position().map(|(order, key)| Item::Node(order, key, depth))
                }
                Part::Ages(name, list) => {
                    age_bytes_left.checked_sub(age_list_bytes(name, list.len())).map(|left| {
                        age_bytes_left = left;
                        Item::Ages(Box::new((name.as_str().into(), list.reallocated())))
                    })
                }
            };
            plan.items.extend(item.map(|item| (source, item)));
        });
        plan
    }
}

/// A [`Part`] that is to be moved, unless it has changed by then.
enum Item {
    Record(Record),
    /// The node at this depth on the path to a position.
    Node(Order, Key, usize),
    /// Already copied, because a list can be too long to copy while the state is locked.
    Ages(Box<(SmolStr, AgeList)>),
}

/// The moves that empty some blocks. Dropping it frees the old copies, which its thread's cache may
/// keep until the thread ends.
#[derive(Default)]
pub struct Evacuation {
    /// The pages that have received a copy.
    filled_pages: HashSet<u64>,
    gap_bytes: u64,
    /// Each with the page that it leaves.
    items: VecDeque<(u64, Item)>,
    old_records: Vec<Record>,
    old_nodes: Vec<OldNode>,
    /// The map has no way to move a node, but copies those that it shares with this clone.
    old_ages: Option<OrdMap<SmolStr, AgeList>>,
}

impl Evacuation {
    /// Returns the part of [`Census::scattered_bytes`] that this is meant to free.
    pub fn gap_bytes(&self) -> u64 {
        self.gap_bytes
    }

    /// Moves up to `items_max` items within the live `state`, and returns whether any are left.
    pub fn advance(&mut self, state: &mut State, items_max: usize) -> bool {
        for _ in 0..items_max {
            let Some((source, item)) = self.items.pop_front() else { return false };
            if !self.filled_pages.contains(&source)
                && let Some(copy) = self.relocate(state, item)
            {
                copy.visit_allocations(|address, _| {
                    self.filled_pages.insert(page_of(address));
                });
            }
        }
        true
    }

    /// Returns the copy, or `None` if `item` has changed since the census.
    fn relocate<'a>(&mut self, state: &'a mut State, item: Item) -> Option<Part<'a>> {
        match item {
            Item::Record(old) => {
                state.keys.get(old.key()).filter(|current| current.is_same(&old))?;
                let copy = old.reallocated();
                state.keys.insert(&copy);
                state.index_trees.insert(&copy, Some(&old));
                self.old_records.push(old);
                state.keys.get(copy.key()).map(Part::Record)
            }
            Item::Node(order, position, depth) => {
                let tree = match order {
                    Order::Key => &mut state.keys,
                    Order::Term(id) => state.index_trees.index_mut(id)?,
                    Order::Expiry => state.index_trees.expiries_mut(),
                };
                let node = tree.node_mut(&position, depth);
                self.old_nodes.push(node.reallocate_root());
                Some(Part::Node(node, depth))
            }
            Item::Ages(copy) => {
                let (name, list) = *copy;
                state.ages.get(&name).filter(|current| **current == list)?;
                self.old_ages.get_or_insert_with(|| state.ages.clone());
                state.ages.remove(&name);
                state.ages.insert(name.clone(), list);
                state.ages.get_key_value(&name).map(|(name, list)| Part::Ages(name, list))
            }
        }
    }

    /// Returns the size of the old records that views still share, in bytes.
    pub fn shared_bytes(&self) -> u64 {
        let shared = self.old_records.iter().filter(|record| record.ref_count() > 1);
        shared.map(|record| allocation_bytes(record.allocation_bytes())).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the scattered KiB of a block with allocations of 512 bytes in the slots that `is_live`.
    fn scattered_kib(is_live: impl Fn(&u64) -> bool) -> u64 {
        let mut census = Census(HashMap::new());
        (0..128).filter(is_live).for_each(|slot| census.add(BLOCK_BYTES + 512 * slot, 512));
        census.scattered_bytes() >> 10
    }

    #[test]
    fn only_gaps_between_survivors_count() {
        assert_eq!(scattered_kib(|_| true), 0);
        // The pages of the state alternate with those of others.
        assert_eq!(scattered_kib(|slot| slot % 16 < 8), 0);
        assert_eq!(scattered_kib(|slot| slot % 8 < 7), 0);
        assert_eq!(scattered_kib(|slot| slot % 8 < 6), 16);
        assert_eq!(scattered_kib(|slot| slot % 16 < 6), 8);
        assert_eq!(scattered_kib(|slot| slot % 64 == 0), 63);
    }
}
