//! A fixed-capacity inline list, which keeps a model's states cheap to copy and compare.

use std::hash::{Hash, Hasher};

/// A list of at most `N` elements.
#[derive(Debug, Clone, Copy)]
pub struct List<T, const N: usize> {
    items: [Option<T>; N],
    len: u8,
}

impl<T: Copy, const N: usize> Default for List<T, N> {
    fn default() -> Self {
        Self { items: [None; N], len: 0 }
    }
}

impl<T: Copy, const N: usize> List<T, N> {
    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        usize::from(self.len)
    }

    /// Returns whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Iterates over the elements.
    pub fn iter(&self) -> impl Iterator<Item = T> + '_ {
        self.items[..self.len()].iter().flatten().copied()
    }

    /// Iterates mutably over the elements.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let len = self.len();
        self.items[..len].iter_mut().flatten()
    }

    /// Returns the element at an index.
    pub fn get(&self, index: usize) -> Option<T> {
        self.items.get(index).copied().flatten()
    }

    /// Returns the element at an index mutably.
    pub fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        self.items.get_mut(index)?.as_mut()
    }

    /// Adds an element at the end.
    ///
    /// # Panics
    ///
    /// Panics if the list is full, because discarding an element would hide reachable states from the search.
    pub fn push(&mut self, item: T) {
        assert!(self.len() < N, "the list's capacity is too small for this model");
        self.items[self.len()] = Some(item);
        self.len += 1;
    }

    /// Removes the element at an index.
    pub fn remove(&mut self, index: usize) -> Option<T> {
        let item = self.get(index)?;
        self.items.copy_within(index + 1.., index);
        self.items[N - 1] = None;
        self.len -= 1;
        Some(item)
    }

    /// Keeps the elements for which `keep` returns `true`.
    pub fn retain(&mut self, mut keep: impl FnMut(T) -> bool) {
        let original = *self;
        *self = Self::default();
        for item in original.iter().filter(|item| keep(*item)) {
            self.push(item);
        }
    }
}

impl<T: Copy + PartialEq, const N: usize> PartialEq for List<T, N> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<T: Copy + Eq, const N: usize> Eq for List<T, N> {}

impl<T: Hash + Copy, const N: usize> Hash for List<T, N> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u8(self.len);
        for item in self.iter() {
            item.hash(state);
        }
    }
}
