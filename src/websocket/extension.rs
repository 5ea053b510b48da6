//! Passes the scope's events on to its [`Sockets`](super::Sockets).

use std::sync::{Arc, Weak};

use super::layer::Layer;
use super::state::Close;
use crate::driver::Driver;
use crate::driver::extension::Extension;
use crate::runtime::sync::Mutex;

/// The layers of one scope.
#[derive(Default)]
pub(crate) struct Layers(Mutex<Vec<Weak<Layer>>>);

impl Layers {
    pub(super) fn add(driver: &Driver, layer: &Arc<Layer>) {
        let Some(layers) = driver.extension::<Self>() else { return };
        let mut layers = layers.0.lock();
        layers.retain(|layer| layer.strong_count() > 0);
        layers.push(Arc::downgrade(layer));
    }

    fn running(&self) -> Vec<Arc<Layer>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

impl Extension for Layers {
    /// Closes all clients, so that their handlers authorize them again. A gap would come too late for that, because a
    /// history's messages and presence do not pass through the queue of broadcasts.
    fn presumed_dead(&self, _driver: &Driver) {
        for layer in self.running() {
            for connection in layer.admission.connections() {
                connection.update(|state, _| state.close(Close::presumed_dead()));
            }
        }
    }

    #[cfg(feature = "history")]
    fn tick(&self, driver: &Driver) {
        for layer in self.running() {
            super::refusals::handle_tick(&layer, driver);
        }
    }
}
