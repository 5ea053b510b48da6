//! The fuzz target for the requests to a handler and their responses.

use crate::removals::action::Action;
use crate::removals::kept::Missed;
use crate::requests::wire::{Address, Status, Timed, decode, encode};

/// Fuzzes the decoders. A decoded body must survive a round trip, and its payload must be the end of the input.
pub fn request(input: &[u8]) -> bool {
    let request = decode::<Address>(input);
    let response = decode::<Status>(input);
    if let Some((address, payload)) = &request {
        assert!(input.ends_with(payload) && decode(&encode(address, payload)) == request, "{address:?}");
    }
    if let Some((status, payload)) = &response {
        assert!(input.ends_with(payload) && decode(&encode(status, payload)) == response, "{status:?}");
    }
    if let Some((timed, payload)) = decode::<Timed>(input) {
        assert!(input.ends_with(&payload), "{timed:?}");
        assert_eq!(decode(&encode(&timed, &payload)), Some((timed, payload)));
    }
    request.is_some() || response.is_some()
}

/// Fuzzes the decoders of a removal, and of those that a node has missed. Each must survive a round trip.
pub fn removal(input: &[u8]) -> bool {
    if let Some(all) = Missed::decode(input) {
        assert_eq!(Missed::decode(&Missed::encode(&all)), Some(all));
    }
    let Some(action) = Action::decode(input) else { return false };
    assert_eq!(Action::decode(&action.encode()), Some(action));
    true
}
