//! Mutation testing: switches that each disable one protocol rule, to prove that the checkers detect its
//! absence.
//!
//! A protocol declares its mutations with [`mutations`] and its switch with [`rules`]. To add a mutation,
//! append a documented variant and ask the switch for it where the rule applies.

/// Declares an enum of mutations, and constants that list them in declaration order.
///
/// A variant belongs to the first list, unless it names another: `Variant in LIST,`.
macro_rules! mutations {
    (
        $(#[$meta:meta])*
        pub enum $name:ident { $($(#[$variant_meta:meta])* $variant:ident $(in $chosen:ident)?,)+ }
        $($(#[$list_meta:meta])* $visibility:vis const $list:ident;)+
    ) => {
        $(#[$meta])*
        #[non_exhaustive]
        pub enum $name { $($(#[$variant_meta])* $variant,)+ }

        const _: () = {
            #[allow(non_camel_case_types, clippy::upper_case_acronyms, reason = "named after the constants")]
            enum List { $($list,)+ }
            const COUNT: usize = [$($name::$variant,)+].len();
            const DECLARED: [($name, u8); COUNT] = [$(($name::$variant, 0 $(| List::$chosen as u8)?),)+];

            impl $name {$(
                $(#[$list_meta])*
                $visibility const $list: &[$name] = {
                    const SELECTED: ([$name; COUNT], usize) =
                        $crate::mutation::select(DECLARED, List::$list as u8);
                    SELECTED.0.split_at(SELECTED.1).0
                };
            )+}
        };
    };
}

/// Declares the switch for an enum of mutations.
///
/// A mutation can be enabled only with the `testing` feature. Without it, the switch is zero-sized and
/// `breaks` is the constant `false`, so the faulty branches are compiled out.
macro_rules! rules {
    ($(#[$meta:meta])* $visibility:vis struct $name:ident for $mutation:ident) => {
        /// The protocol rules in force: all of them, or all but one.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        $(#[$meta])*
        $visibility struct $name {
            #[cfg(feature = "testing")]
            broken: Option<$mutation>,
        }

        #[cfg(not(feature = "testing"))]
        const _: () = assert!(size_of::<$name>() == 0);

        impl $name {
            /// Returns the correct protocol, without a mutation.
            $visibility fn all() -> Self {
                Self::default()
            }

            /// Returns the protocol with `mutation` enabled.
            #[cfg(feature = "testing")]
            $visibility fn broken(mutation: $mutation) -> Self {
                Self { broken: Some(mutation) }
            }

            /// Returns `true` if `mutation` is enabled; always `false` without the `testing` feature.
            #[inline]
            $visibility fn breaks(self, mutation: $mutation) -> bool {
                #[cfg(feature = "testing")]
                return self.broken == Some(mutation);
                #[cfg(not(feature = "testing"))]
                {
                    let _ = mutation;
                    false
                }
            }
        }
    };
}

pub(crate) use {mutations, rules};

/// Returns an array that starts with the mutations of `list`, and their number.
pub(crate) const fn select<M: Copy, const N: usize>(declared: [(M, u8); N], list: u8) -> ([M; N], usize) {
    let mut selected = [declared[0].0; N];
    let mut count = 0;
    let mut index = 0;
    while index < N {
        if declared[index].1 == list {
            selected[count] = declared[index].0;
            count += 1;
        }
        index += 1;
    }
    (selected, count)
}
