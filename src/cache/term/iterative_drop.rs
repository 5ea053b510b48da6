//! Iterative drop for terms and patterns.
//!
//! A value that was constructed directly can be nested deeply enough for a recursive drop to overflow the
//! stack. Its nested containers are therefore moved to a work list on the heap, which bounds the recursion
//! depth by a constant.

use super::Term;

/// A recursive type that can be dropped iteratively.
pub(in crate::cache) trait Nested: Sized {
    /// Moves the children that could make a recursive drop deep to `out`. Shallow children may stay in place.
    fn take_nested(&mut self, out: &mut Vec<Self>);
}

/// Drops the deep descendants of a value iteratively. Dropping the remainder recurses only a few levels.
#[inline(never)]
pub(in crate::cache) fn drop_iteratively<N: Nested>(value: &mut N) {
    let mut work_list = Vec::new();
    value.take_nested(&mut work_list);
    while let Some(mut inner) = work_list.pop() {
        inner.take_nested(&mut work_list);
    }
}

impl Term {
    /// Returns `true` if any direct child, including a map key, satisfies the predicate.
    #[inline]
    fn any_child(&self, predicate: impl Fn(&Term) -> bool) -> bool {
        match self {
            Term::List(items) | Term::Tuple(items) => items.iter().any(predicate),
            Term::Map(map) => map.iter().any(|(key, value)| predicate(key) || predicate(value)),
            Term::Nil | Term::Bool(_) | Term::Int(_) | Term::Float(_) | Term::Str(_) | Term::Bytes(_) => {
                false
            }
        }
    }

    /// Returns `true` if the term is a non-empty container.
    #[inline]
    fn has_children(&self) -> bool {
        self.any_child(|_| true)
    }

    /// Returns `true` if a direct child is a non-empty container.
    #[inline]
    fn has_grandchildren(&self) -> bool {
        self.any_child(Term::has_children)
    }
}

impl Nested for Term {
    fn take_nested(&mut self, out: &mut Vec<Self>) {
        match self {
            Term::List(items) | Term::Tuple(items) => {
                out.extend(items.iter_mut().filter(|item| item.has_grandchildren()).map(std::mem::take));
            }
            Term::Map(map)
                if map.iter().any(|(key, value)| key.has_grandchildren() || value.has_grandchildren()) =>
            {
                let both = std::mem::take(map).into_iter().flat_map(|(key, value)| [key, value]);
                out.extend(both.filter(Term::has_grandchildren));
            }
            _ => {}
        }
    }
}

impl Drop for Term {
    #[inline]
    fn drop(&mut self) {
        // Few terms are three levels deep. All others take the compiler's ordinary drop, without a work list.
        if self.any_child(Term::has_grandchildren) {
            drop_iteratively(self);
        }
    }
}
