//! The subscribers of a feed that the window cannot serve.
//!
//! At the end of the window, a subscriber waits for a message. Outside the window, it requests a page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

use smallvec::SmallVec;

use crate::cache::logs::{Mark, Page};
use crate::history::cursor::{Verdict, judge};
use crate::history::window::cost;
use crate::node::id_map::IdMap;
use crate::types::SmallMap;

pub(in crate::history) type Wakers = SmallVec<[Waker; 2]>;

/// A subscriber that needs a page.
#[derive(Debug)]
struct Request {
    mark: Mark,
    /// True if the request is older than the read in flight.
    precedes_read: bool,
    waker: Waker,
}

/// A page and its size. Each of its readers has one reference, so the size counts until the last has finished.
#[derive(Debug)]
struct Served {
    page: Arc<Page>,
    bytes: usize,
}

/// The subscribers that wait for a message or a page, or are reading a page. The maps are by subscriber ID.
#[derive(Debug, Default)]
pub(super) struct Subscribers {
    /// Those that wait for the window to change.
    idle: SmallMap<u64, Waker>,
    requests: BTreeMap<u64, Request>,
    /// The pages that subscribers are reading.
    pages: IdMap<Arc<Served>>,
    page_bytes: usize,
    /// The subscribers that the caller must wake once it has released the feed's lock.
    wakers: Wakers,
    /// Requests are served in ascending order from this offset, so that none starves.
    sweep: u64,
}

impl Subscribers {
    pub(super) fn page_of(&self, id: u64) -> Option<&Arc<Page>> {
        self.pages.get(id).map(|served| &served.page)
    }

    pub(super) fn page_bytes(&self) -> usize {
        self.page_bytes
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    pub(super) fn waker_count(&self) -> usize {
        self.wakers.len()
    }

    pub(super) fn set_idle(&mut self, id: u64, waker: &Waker) {
        self.idle.insert(id, waker.clone());
    }

    /// Requests the page that follows `mark`.
    pub(super) fn request(&mut self, id: u64, mark: Mark, waker: &Waker) {
        self.requests.insert(id, Request { mark, precedes_read: false, waker: waker.clone() });
    }

    /// Replaces the waker of the subscriber's request. Returns `false` if it has none.
    pub(super) fn renew_request(&mut self, id: u64, waker: &Waker) -> bool {
        let Some(request) = self.requests.get_mut(&id) else { return false };
        request.waker.clone_from(waker);
        true
    }

    pub(super) fn cancel_request(&mut self, id: u64) {
        self.requests.remove(&id);
    }

    pub(super) fn forget(&mut self, id: u64) {
        self.idle.remove(&id);
        self.requests.remove(&id);
        if let Some(unused) = self.pages.remove(id).and_then(Arc::into_inner) {
            self.page_bytes -= unused.bytes;
        }
    }

    /// Notes that a read begins. Returns the offset of the request whose turn it is.
    pub(super) fn begin_read(&mut self) -> Option<u64> {
        for request in self.requests.values_mut() {
            request.precedes_read = true;
        }
        let wanted = self.requests.values().map(|request| request.mark.next());
        wanted.min_by_key(|offset| offset.wrapping_sub(self.sweep))
    }

    /// Makes the next read serve the lowest request after the end of `page`, or the lowest of all if there is none.
    pub(super) fn sweep_past(&mut self, page: &Page) {
        self.sweep = page.through.saturating_add(1);
    }

    /// Hands `page` to the subscribers whose request it answers.
    pub(super) fn serve(&mut self, page: &Arc<Page>) {
        let mut served = None;
        self.requests.retain(|id, request| {
            let is_served = match judge(page, request.mark) {
                Verdict::Next(..) => true,
                // A read that began before the request may be older than the request's mark.
                Verdict::End | Verdict::Trimmed(_) | Verdict::Lost => request.precedes_read,
                Verdict::Elsewhere => false,
            };
            if is_served {
                let served = served.get_or_insert_with(|| {
                    let bytes = cost(page.messages.len(), page.bytes());
                    self.page_bytes += bytes;
                    Arc::new(Served { page: page.clone(), bytes })
                });
                self.pages.insert(*id, served.clone());
                self.wakers.push(request.waker.clone());
            }
            !is_served
        });
        if self.requests.is_empty() {
            // An empty tree keeps its root.
            self.requests = BTreeMap::new();
        }
    }

    /// Takes the pages away from their readers, who then request them again.
    pub(super) fn drop_pages(&mut self) {
        self.pages = IdMap::default();
        self.page_bytes = 0;
    }

    pub(super) fn wake_idle(&mut self) {
        if self.idle.len() != 1 {
            self.wakers.extend(std::mem::take(&mut self.idle).into_entries().map(|(_, waker)| waker));
        } else if let Some((_, waker)) = self.idle.pop_first() {
            // Unlike taking the map, this keeps its allocation, which the subscriber is about to need again.
            self.wakers.push(waker);
        }
    }

    pub(super) fn wake_all(&mut self) {
        self.wake_idle();
        for request in std::mem::take(&mut self.requests).into_values() {
            self.wakers.push(request.waker);
        }
    }

    pub(super) fn take_wakers(&mut self) -> Wakers {
        std::mem::take(&mut self.wakers)
    }
}
