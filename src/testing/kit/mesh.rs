//! A full mesh with one link per pair of places. A *place* is the index of a node, which it keeps across restarts.
//!
//! The two ends of a link learn of a session's start and end at different times, as on a real network. Side 0
//! of a link belongs to the lower place and side 1 to the higher.

/// The state of a session as one of its ends knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum End {
    /// The session has not been reported to this end yet.
    #[default]
    Waiting,
    /// The peer has been reported up.
    Up,
    /// The peer has been reported down, or this end has crashed.
    Gone,
}

/// One `L` for every unordered pair of places.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Mesh<L> {
    places: usize,
    /// A square matrix. Only the entries above the diagonal ever change.
    links: Vec<L>,
}

impl<L: Clone> Mesh<L> {
    pub(crate) fn new(places: usize, link: L) -> Self {
        Self { places, links: vec![link; places * places] }
    }

    /// Returns the link between `a` and `b`, and the side of it that belongs to `a`.
    pub(crate) fn link(&self, a: usize, b: usize) -> (&L, usize) {
        (&self.links[a.min(b) * self.places + a.max(b)], usize::from(a > b))
    }

    pub(crate) fn link_mut(&mut self, a: usize, b: usize) -> (&mut L, usize) {
        (&mut self.links[a.min(b) * self.places + a.max(b)], usize::from(a > b))
    }

    /// Iterates over all pairs, each with the lower place first.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (usize, usize)> + use<L> {
        let places = self.places;
        (0..places).flat_map(move |a| (a + 1..places).map(move |b| (a, b)))
    }

    /// Iterates over all links, including the unused entries, which keep their initial value.
    pub(crate) fn iter(&self) -> std::slice::Iter<'_, L> {
        self.links.iter()
    }
}
