//! How nests are dropped: one that was made by hand may be deeper than the stack, so it is taken apart and not descended.

use super::Term;

/// What may hold others of its kind.
pub(in crate::cache) trait Nest: Sized {
    /// Moves those that it holds to `out`, as far as it matters how deep they are.
    fn take_nests(&mut self, out: &mut Vec<Self>);
}

/// For a drop: what is left inside takes a few calls within calls.
#[inline(never)]
pub(in crate::cache) fn take_apart<N: Nest>(nest: &mut N) {
    let mut nests = Vec::new();
    nest.take_nests(&mut nests);
    while let Some(mut inner) = nests.pop() {
        inner.take_nests(&mut nests);
    }
}

impl Term {
    /// Whether it holds any such term.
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

    #[inline]
    fn is_nest(&self) -> bool {
        self.has(|_| true)
    }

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
        // hardly any is so deep: the others are dropped as if this were not here
        if self.has(Term::has_nests) {
            take_apart(self);
        }
    }
}
