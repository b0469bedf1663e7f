//! This peer's parent and children in each Plumtree broadcast tree, stored as one small row per
//! tree. When the table is full, it evicts the least recently used tree of whichever neighbour is
//! the parent in the most trees. A neighbour that forges origins therefore cannot displace other
//! neighbours' trees.

use super::index::Index;
use crate::links::{LINKS_MAX, Link, LinkSet};

/// This peer's position in one tree.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tree {
    /// The links along which broadcasts are forwarded.
    pub children: LinkSet,
    /// The link on which broadcasts arrive; `None` at the origin or if the link is down.
    pub parent: Option<Link>,
    /// The candidate to replace the parent: a link that would have delivered recent broadcasts
    /// sooner.
    rival: Option<Link>,
    /// The number of consecutive times that `rival` was faster.
    wins: u8,
    /// The low bits of the sequence number of the latest broadcast for which `rival` was faster.
    won: u8,
    used: u32,
}

impl Tree {
    /// Records that `link` would have delivered broadcast `seq` significantly sooner than the
    /// parent. Returns whether the link should become the parent, which requires it to be faster
    /// `needed` times in a row.
    pub fn outdone(&mut self, link: Link, seq: u32, needed: u8) -> bool {
        let since = (seq as u8).wrapping_sub(self.won);
        if self.rival == Some(link) && since == 0 {
            return false; // announced twice
        }
        if self.rival == Some(link) && since <= 2 {
            self.wins = self.wins.saturating_add(1);
        } else if self.rival.is_none() || since > 1 || self.rival == Some(link) {
            (self.rival, self.wins) = (Some(link), 1);
        } else {
            return false; // another link is being observed
        }
        self.won = seq as u8;
        self.wins >= needed
    }

    /// Makes the link the parent.
    pub fn turn_to(&mut self, link: Link) {
        self.parent = Some(link);
        self.children.remove(link);
        (self.rival, self.wins) = (None, 0);
    }
}

/// The trees that this peer belongs to, by key.
#[derive(Debug, Default)]
pub struct Trees {
    index: Index,
    rows: Vec<(u32, Tree)>,
    clock: u32,
}

impl Trees {
    /// The tree, if it is known.
    pub fn get(&self, key: u32) -> Option<&Tree> {
        self.place(key).map(|at| &self.rows[at].1)
    }

    /// Returns a mutable reference to the tree, if it is known, and marks it as recently used.
    pub fn get_mut(&mut self, key: u32) -> Option<&mut Tree> {
        let at = self.place(key)?;
        self.clock = self.clock.wrapping_add(1);
        self.rows[at].1.used = self.clock;
        Some(&mut self.rows[at].1)
    }

    fn place(&self, key: u32) -> Option<usize> {
        self.index.places(key, self.rows.len()).find(|at| self.rows[*at].0 == key)
    }

    /// Returns the tree, creating it if necessary. Evicts another tree if there are already `max`.
    pub fn plant(&mut self, key: u32, max: usize) -> &mut Tree {
        self.clock = self.clock.wrapping_add(1);
        let at = match self.place(key) {
            Some(at) => at,
            None if self.rows.len() >= max.max(1) => {
                let oldest = self.least_missed();
                self.index.set(oldest, key);
                self.rows[oldest] = (key, Tree::default());
                oldest
            }
            None => {
                super::grow(&mut self.rows);
                self.index.set(self.rows.len(), key);
                self.rows.push((key, Tree::default()));
                self.rows.len() - 1
            }
        };
        self.rows[at].1.used = self.clock;
        &mut self.rows[at].1
    }

    fn least_missed(&self) -> usize {
        let parent = |tree: &Tree| tree.parent.map_or(LINKS_MAX, Link::index);
        let mut trees = [0_usize; LINKS_MAX + 1];
        self.rows.iter().for_each(|(_, tree)| trees[parent(tree)] += 1);
        let most = trees.iter().max().copied().unwrap_or(0);
        let of_most = (0..self.rows.len()).filter(|at| trees[parent(&self.rows[*at].1)] == most);
        of_most.max_by_key(|at| self.clock.wrapping_sub(self.rows[*at].1.used)).unwrap_or(0)
    }

    /// Removes a link that is down from all trees.
    pub fn cut(&mut self, link: Link) {
        for (_, tree) in &mut self.rows {
            tree.children.remove(link);
            if tree.parent == Some(link) {
                tree.parent = None;
            }
            if tree.rival == Some(link) {
                (tree.rival, tree.wins) = (None, 0);
            }
        }
    }

    /// The number of trees.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Prefetches the tree with this key, if it is among the first rows; see
    /// [`GossipNode::touch`](crate::GossipNode::touch).
    #[inline]
    pub fn touch(&self, key: u32) -> u64 {
        let row = self.index.places(key, self.rows.len().min(24)).next().and_then(|at| self.rows.get(at));
        row.map_or(0, |row| u64::from(row.0))
    }

    /// Heap usage, in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.index.heap_bytes() + self.rows.capacity() * size_of::<(u32, Tree)>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(at: usize) -> Link {
        Link::from_index(at).unwrap()
    }

    #[test]
    fn the_least_recently_used_tree_makes_room() {
        let mut trees = Trees::default();
        trees.plant(1, 2).children.insert(link(1));
        trees.plant(2, 2);
        trees.get_mut(1);
        trees.plant(3, 2);
        assert!(trees.get(2).is_none());
        assert!(trees.get(1).unwrap().children.has(link(1)));
        assert!(trees.get(3).unwrap().children.is_empty());
    }

    #[test]
    fn trees_by_one_neighbour_drive_out_none_of_another() {
        let mut trees = Trees::default();
        (0..3).for_each(|key| trees.plant(key, 10).parent = Some(link(0)));
        (10..500).for_each(|key| trees.plant(key, 10).parent = Some(link(1)));
        assert!((0..3).all(|key| trees.get(key).is_some()) && trees.len() == 10);
        assert!((493..500).all(|key| trees.get(key).is_some()));
    }

    #[test]
    fn a_link_has_to_be_quicker_several_times_in_a_row() {
        let mut tree = Tree { parent: Some(link(0)), ..Tree::default() };
        assert!(!tree.outdone(link(1), 7, 3));
        assert!(!tree.outdone(link(1), 7, 3), "the same message does not count twice");
        assert!(!tree.outdone(link(2), 8, 3), "one is watched at a time");
        assert!(!tree.outdone(link(1), 8, 3));
        assert!(!tree.outdone(link(2), 20, 3), "the first has not been heard of for long");
        assert!(!tree.outdone(link(2), 21, 3));
        assert!(tree.outdone(link(2), 22, 3));
    }

    #[test]
    fn a_link_that_is_down_is_neither_parent_nor_child() {
        let mut trees = Trees::default();
        let tree = trees.plant(1, 2);
        tree.children.insert(link(1));
        tree.parent = Some(link(2));
        trees.cut(link(1));
        trees.cut(link(2));
        let tree = trees.get(1).unwrap();
        assert!(tree.children.is_empty() && tree.parent.is_none());
    }

    #[test]
    fn a_tree_takes_sixteen_bytes_with_its_key() {
        assert_eq!(size_of::<(u32, Tree)>(), 16);
    }
}
