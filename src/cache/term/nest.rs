//! Iterative drop for terms and patterns.
//!
//! A value that was constructed directly can be nested deeply enough for a recursive drop to overflow the
//! stack. Its nested containers are therefore moved to a work list on the heap, which bounds the recursion
//! depth by a constant.

use super::Term;

/// A recursive type that can be dropped iteratively.
pub(in crate::cache) trait Nest: Sized {
    /// Moves the children that could make a recursive drop deep to `out`. Shallow children may stay in place.
    fn take_nests(&mut self, out: &mut Vec<Self>);
}

/// Drops the deep descendants of a value iteratively. Dropping the remainder recurses only a few levels.
#[inline(never)]
pub(in crate::cache) fn take_apart<N: Nest>(nest: &mut N) {
    let mut nests = Vec::new();
    nest.take_nests(&mut nests);
    while let Some(mut inner) = nests.pop() {
        inner.take_nests(&mut nests);
    }
}

impl Term {
    /// Returns `true` if any direct child, including a map key, satisfies the predicate.
    #[inline]
    fn has(&self, such: impl Fn(&Term) -> bool) -> bool {
        match self {
            Term::List(items) | Term::Tuple(items) => items.iter().any(such),
            Term::Map(map) => map.iter().any(|(key, value)| such(key) || such(value)),
            Term::Nil | Term::Bool(_) | Term::Int(_) | Term::Float(_) | Term::Str(_) | Term::Bytes(_) => {
                false
            }
        }
    }

    /// Returns `true` if the term is a non-empty container.
    #[inline]
    fn is_nest(&self) -> bool {
        self.has(|_| true)
    }

    /// Returns `true` if a direct child is a non-empty container.
    #[inline]
    fn has_nests(&self) -> bool {
        self.has(Term::is_nest)
    }
}

impl Nest for Term {
    fn take_nests(&mut self, out: &mut Vec<Self>) {
        match self {
            Term::List(items) | Term::Tuple(items) => {
                out.extend(items.iter_mut().filter(|item| item.has_nests()).map(std::mem::take));
            }
            Term::Map(map) if map.iter().any(|(key, value)| key.has_nests() || value.has_nests()) => {
                let both = std::mem::take(map).into_iter().flat_map(|(key, value)| [key, value]);
                out.extend(both.filter(Term::has_nests));
            }
            _ => {}
        }
    }
}

impl Drop for Term {
    #[inline]
    fn drop(&mut self) {
        // Few terms are three levels deep. All others take the compiler's ordinary drop, without a work list.
        if self.has(Term::has_nests) {
            take_apart(self);
        }
    }
}
