//! The exclusions and headers of the single broadcasts in a batch. An *exclusion* names a member that must not get the
//! broadcast.
//!
//! A [`Cast`] has these fields only once. A batch whose broadcasts have any therefore has one header with an empty
//! name, whose value is a table.
//!
//! The table has an entry for each broadcast with an exclusion or headers, in ascending order: its index as one
//! byte, then both fields as they are encoded in a [`Cast`].

use bytes::Bytes;
use serde::Deserialize;

use super::message::Cast;
use crate::types::MemberId;

/// The exclusion and the headers of one broadcast: an entry of the table.
pub(crate) struct Annotation<'a> {
    /// The index of the broadcast in its batch.
    place: usize,
    pub(crate) except: Option<MemberId>,
    header_count: usize,
    headers: &'a [u8],
    /// The entry without its index.
    encoded: &'a [u8],
}

/// Decodes one value from the front of `rest`, and advances `rest` past it.
fn take<'a, T: Deserialize<'a>>(rest: &mut &'a [u8]) -> Option<T> {
    let (value, tail) = postcard::take_from_bytes(rest).ok()?;
    *rest = tail;
    Some(value)
}

impl<'a> Annotation<'a> {
    /// Removes the first entry from `table`. Leaves the table unchanged if the entry is malformed.
    fn take(table: &mut &'a [u8]) -> Option<Self> {
        let (place, start) = table.split_first()?;
        let mut rest = start;
        let (except, header_count) = take(&mut rest)?;
        let headers = rest;
        for _ in 0..header_count {
            take::<(&str, &[u8])>(&mut rest)?;
        }
        let encoded = start.get(..start.len() - rest.len())?;
        *table = rest;
        Some(Self { place: usize::from(*place), except, header_count, headers, encoded })
    }

    pub(crate) fn headers(&self) -> Vec<(String, Bytes)> {
        let mut rest = self.headers;
        let mut headers = Vec::with_capacity(self.header_count);
        for _ in 0..self.header_count {
            let Some((name, value)) = take::<(&str, &[u8])>(&mut rest) else { break };
            headers.push((name.to_owned(), Bytes::copy_from_slice(value)));
        }
        headers
    }

    /// Appends this entry to another table, for the broadcast at index `place` there.
    pub(super) fn copy_to(&self, table: &mut Vec<u8>, place: usize) {
        table.push(place as u8);
        table.extend_from_slice(self.encoded);
    }
}

/// Appends the entry of the broadcast at index `place`, if it needs one.
pub(super) fn annotate(
    table: &mut Vec<u8>,
    place: usize,
    except: Option<&MemberId>,
    headers: &[(String, Bytes)],
) {
    if except.is_some() || !headers.is_empty() {
        // Writing these types to a vector cannot fail.
        let _ = postcard::to_io(&(place as u8, except, headers), table);
    }
}

/// Returns the value of [`Cast::headers`] for a batch with this table.
pub(super) fn table_as_headers(table: Vec<u8>) -> Vec<(String, Bytes)> {
    if table.is_empty() { Vec::new() } else { vec![(String::new(), table.into())] }
}

impl Cast {
    /// Returns the table, if this is an annotated batch.
    pub(crate) fn annotation_table(&self) -> Option<&[u8]> {
        match &self.headers[..] {
            [(name, table)] if name.is_empty() && !self.lengths.is_empty() => Some(table),
            _ => None,
        }
    }

    /// Yields the entry of each broadcast in order, or `None` for a broadcast without one. The iterator is infinite.
    pub(crate) fn annotations(&self) -> impl Iterator<Item = Option<Annotation<'_>>> {
        let mut table = self.annotation_table().unwrap_or_default();
        (0..).map(move |place: usize| {
            let next_place = usize::from(*table.first()?);
            if next_place == place { Annotation::take(&mut table) } else { None }
        })
    }

    /// True unless this is an annotated batch whose table is malformed.
    pub(super) fn has_valid_annotations(&self) -> bool {
        let mut table = self.annotation_table().unwrap_or_default();
        let mut next = 0;
        while let Some(entry) = Annotation::take(&mut table) {
            if !(next..self.lengths.len()).contains(&entry.place) {
                return false;
            }
            next = entry.place + 1;
        }
        table.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::{BroadcastId, Group, Incarnation, NodeId, Peer};

    type Options = (Option<MemberId>, Vec<(String, Bytes)>);

    fn origin() -> Peer {
        Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN)
    }

    fn batch(count: usize, table: Vec<u8>) -> Cast {
        let (id, group, headers) = (BroadcastId::new(origin(), 1), Group::from("g"), table_as_headers(table));
        let (lengths, turns) = (vec![0; count], Vec::new());
        Cast { hop: 1, id, floor: 1, group, except: None, at_most_once: false, headers, lengths, turns }
    }

    fn table(options: &[Options]) -> Vec<u8> {
        let mut table = Vec::new();
        for (place, (except, headers)) in options.iter().enumerate() {
            annotate(&mut table, place, except.as_ref(), headers);
        }
        table
    }

    fn decoded(cast: &Cast) -> Vec<Options> {
        let entries = cast.annotations().take(cast.lengths.len());
        entries.map(|entry| entry.map(|it| (it.except.clone(), it.headers())).unwrap_or_default()).collect()
    }

    /// The wire format. Changing it breaks compatibility between releases.
    #[test]
    fn golden_bytes_of_a_table() {
        let options =
            [(None, Vec::new()), (Some(MemberId::new(origin(), 9)), vec![("k".into(), "v".into())])];
        assert_eq!(table(&options), [1, 1, 1, b'a', 1, 9, 1, 1, b'k', 1, b'v']);
    }

    #[test]
    fn a_malformed_table_is_refused() {
        let entry = |place| [place, 0, 1, 1, b'k', 0];
        assert!(batch(3, [entry(0), entry(2)].concat()).fits(0));
        assert!(!batch(3, [entry(2), entry(2)].concat()).fits(0), "not ascending");
        assert!(!batch(3, entry(3).to_vec()).fits(0), "beyond the batch");
        assert!((1..6).all(|end| !batch(3, entry(0)[..end].to_vec()).fits(0)), "truncated");
        assert!(!batch(3, vec![0, 0, 0xff, 0xff, 0xff, 0xff, 0x0f]).fits(0), "more headers than bytes");
    }

    proptest! {
        #[test]
        #[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
        fn each_broadcast_keeps_its_options_in_a_batch_and_in_a_part_of_it(
            options in prop::collection::vec(
                (prop::option::of(0u64..3), prop::collection::vec((".{0,2}", ".{0,2}"), 0..3)),
                1..=256,
            ),
            step in 1usize..4,
        ) {
            let typed = |(except, headers): (Option<u64>, Vec<(String, String)>)| {
                let headers = headers.into_iter().map(|(name, value)| (name, value.into())).collect();
                (except.map(|number| MemberId::new(origin(), number)), headers)
            };
            let options: Vec<Options> = options.into_iter().map(typed).collect();
            let cast = batch(options.len(), table(&options));
            prop_assert!(cast.fits(0));
            prop_assert_eq!(&decoded(&cast), &options);
            let (part, _) = cast.part(&Bytes::new(), (0..cast.lengths.len()).step_by(step).collect()).unwrap();
            prop_assert!(part.fits(0));
            prop_assert_eq!(decoded(&part), options.into_iter().step_by(step).collect::<Vec<_>>());
        }
    }
}
